//! A broker with TLS, SASL and ACLs that is set up and used through the CLI alone.
//!
//! These tests guard against a client that gets access without permission, and against a rejected client that gets no
//! explanation.

use crate::cli::run;
use crate::daemon::Daemon;
use crate::observe::ask;
use crate::support::directory;
use crate::tls::{Authority, VALID};

/// A temporary directory with certificate, key and password files.
struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Self {
        let files = Self(directory());
        let (ours, theirs) = (Authority::new(), Authority::new());
        let (broker, billing) = (ours.sign("broker", VALID), ours.sign("billing", VALID));
        for (name, text) in [
            ("broker.pem", &*broker.certificate),
            ("broker.key", &broker.key),
            ("billing.pem", &billing.certificate),
            ("billing.key", &billing.key),
            ("ours.pem", &ours.certificate),
            ("theirs.pem", &theirs.certificate),
            ("admin.pw", "correct horse battery staple\n"),
            ("billing.pw", "open sesame"),
        ] {
            std::fs::write(files.0.path().join(name), text).expect("write the file");
        }
        files
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().expect("a UTF-8 path").into()
    }

    /// Splits `words` into arguments, and expands the names of certificate, key and password files to full paths.
    fn named(&self, words: &str) -> Vec<String> {
        let is_file = |word: &str| [".pem", ".key", ".pw"].iter().any(|end| word.ends_with(end));
        let path = |word: &str| if is_file(word) { self.path(word) } else { word.into() };
        words.split_whitespace().map(path).collect()
    }

    fn run(&self, words: &str, target: &[&str]) -> (i32, String, String) {
        let words = self.named(words);
        run(&[&words.iter().map(String::as_str).collect::<Vec<_>>()[..], target].concat())
    }

    /// Starts a daemon, and returns it with its address.
    fn serve(&self, words: &str) -> (Daemon, String) {
        let (words, dir) = (self.named(words), self.path("data"));
        let mut arguments = vec!["serve", "--dir", &dir, "--listen"];
        arguments.extend(words.iter().map(String::as_str));
        let mut daemon = Daemon::start(&arguments);
        let address = daemon.address().to_string();
        (daemon, address)
    }
}

const ADMIN: &str = "--tls-ca ours.pem --user admin --password-file admin.pw";
const BILLING: &str = "--tls-ca ours.pem --user billing --password-file billing.pw";

#[test]
fn secured_broker_is_set_up_and_used_through_cli() {
    let files = Files::new();
    let dir = ["--dir", &files.path("data")];
    for user in ["admin", "billing"] {
        assert_eq!(files.run(&format!("users add {user} --new-password-file {user}.pw"), &dir).0, 0);
    }
    let (_daemon, address) = files.serve(
        "127.0.0.1:0 --tls-cert broker.pem --tls-key broker.key --sasl scram --super-user admin --deny-by-default",
    );
    let ask = |words: &str| files.run(words, &["--broker", &address]);
    assert_eq!(ask(&format!("topics create orders {ADMIN}")).0, 0);
    assert_eq!(ask(&format!("produce orders paid {ADMIN} --mechanism scram-sha-512")).1, "orders-0 at offset 0\n");
    assert_ne!(ask(&format!("consume orders {BILLING}")).0, 0, "no ACL allows the read yet");
    assert_eq!(ask(&format!("acls add --allow billing --operation read --topic orders {ADMIN}")).0, 0);
    assert_eq!(ask(&format!("consume orders {BILLING}")), (0, "paid\n".into(), String::new()));
    let (code, _, told) = ask(&format!("acls list {BILLING}"));
    assert!(code == 7, "{code}: {told}");

    for (words, expected, hint) in [
        ("", 6, "--tls"),
        ("--tls-ca ours.pem", 7, "--user"),
        ("--tls-ca theirs.pem --user admin --password-file admin.pw", 6, "--tls-ca"),
        ("--tls-ca ours.pem --user admin --password-file billing.pw", 7, "password"),
        ("--tls-ca ours.pem --user nobody --password-file billing.pw", 7, "password"),
        ("--tls-ca ours.pem --user admin --password-file admin.pw --mechanism plain", 7, "SCRAM-SHA-256"),
        ("--user admin --password-file admin.pw --mechanism plain", 2, "--tls"),
    ] {
        let (code, _, told) = ask(&format!("topics list {words}"));
        assert!(code == expected && told.contains(hint), "{words:?} exited with {code}: {told}");
    }
}

#[test]
fn daemon_can_allow_everything_on_resources_without_acls() {
    let files = Files::new();
    let acl = "acls add --allow billing --operation read --topic salaries";
    for words in ["topics create salaries", acl] {
        assert_eq!(files.run(words, &["--dir", &files.path("data")]).0, 0);
    }
    let (_daemon, address) = files.serve("127.0.0.1:0 --allow-if-no-acl-found");
    let exit_code = |words: &str| files.run(words, &["--broker", &address]).0;
    assert_eq!(exit_code(acl), 7, "no ACL allows changing the ACLs");
    assert_eq!(exit_code("topics create orders"), 0, "the cluster has no ACL, so everyone may create topics");
    assert_eq!(exit_code("produce orders paid"), 0);
    assert_eq!(exit_code("produce salaries raised"), 7);
}

#[test]
fn cli_explains_client_certificate_and_protocol_mismatches() {
    let files = Files::new();
    let tls = "--tls-cert broker.pem --tls-key broker.key --tls-client-ca ours.pem";
    let own = "topics list --tls-ca ours.pem --tls-cert billing.pem --tls-key billing.key";
    let refused = |address: &str, words: &str, expected: i32, way_out: &str| {
        let (code, _, told) = files.run(words, &["--broker", address]);
        assert!(code == expected && told.contains(way_out), "{words:?} exited with {code}: {told}");
    };
    let (daemon, address) = files.serve(&format!("127.0.0.1:0 {tls}"));
    assert_eq!(files.run(own, &["--broker", &address]).0, 0);
    refused(&address, "topics list --tls-ca ours.pem", 7, "--tls-cert");
    drop(daemon);

    let (_daemon, address) = files.serve(&format!("PLAINTEXT://127.0.0.1:0 {tls}"));
    assert_eq!(files.run("topics list", &["--broker", &address]).0, 0);
    refused(&address, own, 6, "omit the --tls");
    refused(&address, "topics list --user admin --password-file admin.pw", 6, "omit --user");
    let (code, listed, _) = files.run("acls list --json", &["--broker", &address]);
    assert_eq!((code, &*listed), (0, ""), "there must be no ACLs");
    refused(&address, "topics list --tls-ca nofile.pem", 3, "nofile.pem");
    refused(&address, "acls add --allow a --operation read --topic t", 1, "--dir DIR");
}

/// 0.0.0.0 is not an address that a client can connect to, and does not count as loopback.
#[test]
#[cfg(unix)]
fn wildcard_listener_prints_usable_url_and_protects_passwords() {
    let files = Files::new();
    let dir = files.path("data");
    let mut arguments = vec!["serve", "--dir", &dir, "--listen", "0.0.0.0:0", "--allow-insecure"];
    arguments.extend(["--deny-by-default", "--super-user", "ANONYMOUS", "--ui", "0.0.0.0:0", "--ui-insecure"]);
    let mut daemon = Daemon::start(&arguments);
    let address = daemon.address().to_string();
    let page = daemon.wait_for_line("page http://localhost:");
    let port: u16 = page.trim_end_matches('/').parse().expect("a port");
    let request = format!("GET / HTTP/1.1\r\nHost: localhost:{port}\r\n\r\n");
    let answer = ask(([127, 0, 0, 1], port).into(), request.as_bytes());
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");

    let add =
        |more: &str| files.run(&format!("users add admin --new-password-file admin.pw{more}"), &["--broker", &address]);
    let (code, _, told) = add("");
    assert!(code == 2 && told.contains("--tls"), "{code}: {told}");
    assert_eq!(add(" --allow-insecure").0, 0);
}

#[test]
fn each_insecure_listener_needs_its_own_option() {
    let files = Files::new();
    let consents = [("--listen", "--allow-insecure"), ("--observe", "--observe-insecure"), ("--ui", "--ui-insecure")];
    for (exposed, needed) in consents {
        let mut words = vec!["serve", "--in-memory"];
        for (option, consent) in consents {
            words.extend([option, if option == exposed { "0.0.0.0:0" } else { "127.0.0.1:0" }]);
            words.extend(Some(consent).filter(|_| option != exposed));
        }
        let (code, _, told) = files.run("", &words);
        assert!(code == 2 && told.contains(needed) && told.contains("0.0.0.0:0"), "{exposed}: {code}: {told}");
    }
    let (mut daemon, _) = files.serve("127.0.0.1:0 --observe 0.0.0.0:0 --observe-insecure");
    daemon.wait_for_line("observed at ");
}

#[test]
fn dashboard_requires_login_if_a_listener_uses_sasl() {
    let files = Files::new();
    let dir = files.path("data");
    for (listener, status) in [("SASL_PLAINTEXT://127.0.0.1:0", "401"), ("PLAINTEXT://127.0.0.1:0", "200")] {
        let mut daemon =
            Daemon::start(&["serve", "--dir", &dir, "--listen", listener, "--ui", "127.0.0.1:0", "--ui-insecure"]);
        let page = daemon.wait_for_line("page http://");
        let page = page.trim_end_matches('/');
        let answer =
            ask(page.parse().expect("an address"), format!("GET / HTTP/1.1\r\nHost: {page}\r\n\r\n").as_bytes());
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{listener}: {answer}");
    }
}
