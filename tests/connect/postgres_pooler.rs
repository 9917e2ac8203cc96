//! Connections through PgBouncer.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};

use headwater::connect::Sink;
use headwater::connect::postgres::PostgresSink;

use crate::ports::addresses;
use crate::postgres_server::{Server, bin};
use crate::support::until;

/// A PgBouncer in front of a server. Its databases `session`, `single` and `transaction` all lead to `postgres`.
struct Pooler {
    process: Child,
    port: u16,
}

impl Pooler {
    fn start(server: &Server) -> Self {
        let port = addresses(1)[0].parse::<SocketAddr>().expect("an address").port();
        let target = format!("host=127.0.0.1 port={} dbname=postgres user=postgres", server.port());
        let settings = format!(
            "[databases]\nsession = {target}\nsingle = {target} pool_size=1\n\
             transaction = {target} pool_size=1 pool_mode=transaction\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
        );
        server.write("pooler.ini", &settings);
        let path = std::env::var("PATH").expect("a PATH") + ":/usr/sbin";
        let program = path.split(':').map(|it| Path::new(it).join("pgbouncer")).find(|it| it.exists());
        let mut command = server.as_owner(program.expect("PgBouncer is installed").to_str().expect("UTF-8"));
        let pooler = Self { process: command.arg("pooler.ini").stderr(Stdio::null()).spawn().expect("started"), port };
        until("the pooler", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        pooler
    }

    fn url(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "needs PostgreSQL and PgBouncer; run tests/connect/run"]
fn pooler_that_shares_sessions_is_refused_and_keeps_its_settings() {
    let server = Server::start();
    let pooler = Pooler::start(&server);
    let check = |database| PostgresSink::new(pooler.url(database)).replica_role(true).check("copy");
    assert_eq!([check("session"), check("single")], [Ok(()), Ok(())]);
    let error = check("transaction").unwrap_err().to_string();
    assert!(error.contains("shares sessions"), "{error}");

    let settings = "SELECT current_setting('session_replication_role'), current_setting('IntervalStyle')";
    let shown = bin("psql").args(["-XAtc", settings, &pooler.url("transaction")]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&shown.stdout), "origin|postgres\n");
}
