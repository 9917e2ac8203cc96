//! Certificates for the PostgreSQL connectors. `openssl` makes them, and `psql` says which ones libpq accepts.

use std::path::Path;
use std::process::Command;

use headwater::connect::postgres::{PostgresConfig, PostgresSink};
use headwater::connect::{Sink, TlsConfig};

use crate::postgres_server::{Server, bin};

/// The commands of "Creating Certificates" in PostgreSQL's manual, as shell functions. `issue` makes a certificate of
/// version 1 if it gets no extensions, unless OpenSSL is 3.2 or later. The certificates share their keys to save time.
const COMMANDS: &str = r#"
    request() { openssl req -new -text -key "$2" -subj "/CN=$3" -out "$1.csr"; cp "$2" "$1.key"; }
    extensions() { printf '%s\n' "$@" > extensions; [ $# = 0 ] || echo -extfile extensions; }
    self_signed() { openssl req -new -x509 -days 365 -text -key server.pem -subj "/CN=$2" -out "$1.crt"; cp server.pem "$1.key"; }
    root() {
        name=$1; request "$name" "${KEY:-root.pem}" "$2"; shift 2
        openssl x509 -req -in "$name.csr" -text -days "${DAYS:-3650}" $(extensions "$@") -signkey "$name.key" -out "$name.crt"
    }
    issue() {
        name=$1 issuer=$2; request "$name" "${KEY:-server.pem}" "$3"; shift 3
        openssl x509 -req -in "$name.csr" -text -days "${DAYS:-365}" $(extensions "$@") $OPTIONS \
            -CA "$issuer.crt" -CAkey "$issuer.key" -CAcreateserial -out "$name.crt"
    }
    intermediate() { (KEY=intermediate.pem; issue "$@"); }
    chain() { issue "$@"; cat "$2.crt" >> "$1.crt"; }
    CA=basicConstraints=critical,CA:TRUE
    for key in root server intermediate; do openssl genpkey -algorithm RSA -out $key.pem; done
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out curve.pem
    root root root.example $CA
"#;

/// Runs `script` after [`COMMANDS`].
fn make_certificates(directory: &Path, script: &str) {
    let mut shell = Command::new("sh");
    let output = shell.args(["-ec", &format!("{COMMANDS}{script}")]).current_dir(directory).output().expect("a shell");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// A server that needs TLS and a password, and a directory of certificates.
struct Site {
    server: Server,
    directory: tempfile::TempDir,
}

impl Site {
    fn new(script: &str) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        make_certificates(directory.path(), script);
        Self { server: Server::start_tls("secret"), directory }
    }

    fn present(&mut self, name: &str) {
        let read = |file: String| std::fs::read_to_string(self.directory.path().join(file)).expect("a certificate");
        self.server.write("server.crt", &read(format!("{name}.crt")));
        self.server.write("server.key", &read(format!("{name}.key")));
        self.server.write("ca.crt", &read("root.crt".into()));
        self.server.restart();
    }

    /// Returns a URL. A `~` in `query` stands for the directory of the certificates.
    fn url(&self, host: &str, query: &str) -> String {
        let query = query.replace('~', &self.directory.path().display().to_string());
        format!("postgres://postgres:secret@{host}:{}/postgres?{query}", self.server.port())
    }

    /// Checks that both libpq and the sink connect, or that neither does.
    #[track_caller]
    fn assert_connects(&self, case: &str, host: &str, query: &str, is_expected: bool) {
        let url = self.url(host, query);
        let psql =
            bin("psql").env("HOME", self.directory.path()).args(["-Xw", "-c", "SELECT", &url]).output().expect("psql");
        let (theirs, ours) = (String::from_utf8_lossy(&psql.stderr), PostgresSink::new(&*url).check("copy"));
        assert_eq!(
            (psql.status.success(), ours.is_ok()),
            (is_expected, is_expected),
            "{case}, {url}: {theirs} {ours:?}"
        );
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn certificates_of_the_manual_work_in_every_mode() {
    let mut site = Site::new(
        "self_signed own localhost
         issue signed root localhost
         intermediate middle root intermediate.example $CA; chain chained middle localhost
         (KEY=curve.pem; issue curve root localhost)
         (OPTIONS='-sha384 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest'; issue pss root localhost)",
    );
    for (name, root) in [("own", "own"), ("signed", "root"), ("chained", "root"), ("curve", "root"), ("pss", "root")] {
        for version in ["TLSv1.2", "TLSv1.3"] {
            site.server.sql("postgres", &format!("ALTER SYSTEM SET ssl_max_protocol_version = '{version}'"));
            site.present(name);
            for mode in ["allow", "prefer", "require"] {
                site.assert_connects(name, "127.0.0.1", &format!("sslmode={mode}&channel_binding=require"), true);
            }
            let query = |mode| format!("sslmode={mode}&sslrootcert=~/{root}.crt&channel_binding=require");
            site.assert_connects(name, "127.0.0.1", &query("require"), true);
            site.assert_connects(name, "127.0.0.1", &query("verify-ca"), true);
            site.assert_connects(name, "localhost", &query("verify-full"), true);
            site.assert_connects(name, "127.0.0.1", &query("verify-full"), false);
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn host_is_matched_as_in_libpq() {
    // The common name and the extensions, and whether they stand for `localhost` and for `127.0.0.1`.
    let cases = [
        ("LOCALHOST basicConstraints=CA:FALSE", true, false),
        ("127.0.0.1", false, true),
        ("localhost subjectAltName=DNS:other.example", false, false),
        ("localhost subjectAltName=IP:127.0.0.1", true, true),
        ("localhost subjectAltName=email:a@example.com", true, false),
        ("127.0.0.1 subjectAltName=DNS:localhost", true, true),
        ("127.0.0.1 subjectAltName=IP:127.0.0.2", false, false),
        ("other subjectAltName=DNS:a.example,DNS:127.0.0.1", false, true),
        ("other/CN=localhost", false, false),
        ("'*'", false, false),
    ];
    let script = cases.iter().enumerate().map(|(at, (names, ..))| format!("issue case{at} root {names}"));
    let mut site = Site::new(&script.collect::<Vec<_>>().join("\n"));
    for (at, (names, is_name, is_address)) in cases.into_iter().enumerate() {
        site.present(&format!("case{at}"));
        site.assert_connects(names, "localhost", "sslmode=verify-full&sslrootcert=~/root.crt", is_name);
        site.assert_connects(names, "127.0.0.1", "sslmode=verify-full&sslrootcert=~/root.crt", is_address);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn chain_is_verified_as_in_libpq() {
    // The commands that make the server's certificate `s`. It is verified with `t.crt`, by default a copy of `root.crt`.
    let accepted = [
        "root t old; issue s t localhost",
        "issue s root localhost $CA",
        "issue s root localhost extendedKeyUsage=serverAuth keyUsage=critical,digitalSignature 1.2.3.4=DER:0500",
        "intermediate i root i $CA; issue s i localhost; cat i.crt >> t.crt",
        "intermediate i root i $CA,pathlen:0; chain s i localhost",
        "(DAYS=-1; root t root.example $CA); cat root.crt >> t.crt; issue s root localhost",
        "root t t $CA 'nameConstraints=permitted;DNS:localhost'; issue s t localhost subjectAltName=DNS:localhost",
    ];
    let refused = [
        "self_signed s localhost",
        "(KEY=intermediate.pem; root other root.example $CA); issue s other localhost",
        "(KEY=intermediate.pem; root other other $CA); chain s other localhost",
        "(KEY=intermediate.pem; root t localhost $CA); self_signed s localhost",
        "root t localhost $CA; issue s t localhost",
        "issue s root localhost; cp s.crt t.crt",
        "(DAYS=-1; issue s root localhost)",
        "(DAYS=-1; root t t $CA); issue s t localhost subjectAltName=DNS:localhost",
        "(DAYS=-1; intermediate i root i $CA); chain s i localhost",
        "intermediate i root i $CA; issue s i localhost",
        "intermediate t root t $CA; chain s t localhost subjectAltName=DNS:localhost",
        "intermediate i root i; chain s i localhost",
        "intermediate i root i basicConstraints=CA:FALSE; chain s i localhost",
        "intermediate i root i keyUsage=keyCertSign; chain s i localhost",
        "intermediate i root i $CA keyUsage=digitalSignature; chain s i localhost",
        "intermediate i root i $CA extendedKeyUsage=clientAuth; chain s i localhost",
        "root t t basicConstraints=CA:FALSE; issue s t localhost",
        "root t t $CA,pathlen:0; intermediate i t i $CA; chain s i localhost",
        "issue s root localhost extendedKeyUsage=clientAuth",
        "issue s root localhost keyUsage=cRLSign",
        "issue s root localhost nsCertType=client",
        "issue s root localhost 1.2.3.4=critical,DER:0500",
        "root t t $CA 'nameConstraints=permitted;DNS:example.com'; issue s t localhost subjectAltName=DNS:localhost",
        "root t t $CA 'nameConstraints=permitted;DNS:example.com'; issue s t db.example.org basicConstraints=CA:FALSE",
    ];
    let cases = || accepted.map(|case| (case, true)).into_iter().chain(refused.map(|case| (case, false))).enumerate();
    let keep = |at| format!("cp s.crt s{at}.crt; cp s.key s{at}.key; cp t.crt t{at}.crt");
    let script = cases().map(|(at, (commands, _))| format!("cp root.crt t.crt; {commands}; {}", keep(at)));
    let mut site = Site::new(&script.collect::<Vec<_>>().join("\n"));
    for (at, (commands, is_accepted)) in cases() {
        site.present(&format!("s{at}"));
        site.assert_connects(commands, "localhost", &format!("sslmode=verify-ca&sslrootcert=~/t{at}.crt"), is_accepted);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn ca_file_takes_an_intermediate_or_a_root() {
    let mut site = Site::new(
        "intermediate i root i $CA; chain s i localhost subjectAltName=DNS:localhost; issue old root localhost",
    );
    for (name, trusted, is_accepted) in [("s", "i.crt", true), ("old", "root.crt", true), ("old", "i.crt", false)] {
        site.present(name);
        let tls = TlsConfig::new().ca_file(site.directory.path().join(trusted));
        let result = PostgresSink::new(PostgresConfig::new(site.url("localhost", "")).tls(tls)).check("copy");
        assert_eq!(result.is_ok(), is_accepted, "{name} with {trusted}: {result:?}");
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn client_certificate_of_version_1_logs_in() {
    let mut site = Site::new(
        "issue s root localhost; issue client root postgres; issue stranger root stranger
         intermediate i root i $CA; (KEY=curve.pem; chain chained i postgres); chmod 600 *.key",
    );
    site.server.set_host_rules("hostssl all all 127.0.0.1/32 cert");
    site.present("s");
    for (name, key, is_accepted) in [
        ("client", "client", true),
        ("chained", "chained", true),
        ("stranger", "stranger", false),
        ("client", "root", false),
    ] {
        let query = format!("sslmode=verify-full&sslrootcert=~/root.crt&sslcert=~/{name}.crt&sslkey=~/{key}.key");
        site.assert_connects(name, "localhost", &query, is_accepted);
    }
}
