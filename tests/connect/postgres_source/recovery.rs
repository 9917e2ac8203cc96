//! A source and a sink resume by themselves after each kind of error, which lasts until they have reported it.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use headwater::connect::postgres::{PostgresConfig, PostgresSink, PostgresSource};
use headwater::connect::{OnBadRecord, Pipeline};
use headwater::{OwnedRecord, Start};

use super::{ITEMS, Shop};
use crate::support::{records, until_error, until_healed};

/// A source, and a sink that appends its events to a table in another database, where a repeat would show.
struct Pair {
    shop: Shop,
    source: Pipeline,
    sink: Pipeline,
}

impl Pair {
    fn start(shop: Shop, port: u16) -> Self {
        shop.sql("CREATE ROLE cdc LOGIN REPLICATION; ALTER TABLE items OWNER TO cdc; GRANT CREATE ON DATABASE postgres TO cdc");
        shop.sql("CREATE DATABASE copy OWNER cdc");
        let url = |database| format!("postgres://cdc@127.0.0.1:{port}/{database}?sslmode=disable");
        let source = shop.start(PostgresSource::new(PostgresConfig::new(url("postgres"))).tables(["items"]));
        let sink = shop.broker.sink(
            "copy",
            Start::Earliest,
            PostgresSink::new(url("copy")).schema("public").append_to("events"),
        );
        // The table takes plain objects.
        let sink = sink.map(|record| OwnedRecord { value: record.key, headers: Vec::new(), key: None, ..record });
        let sink =
            sink.topics(["shop"]).on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().expect("started");
        let pair = Self { shop, source, sink };
        pair.insert();
        pair.assert_heals();
        pair
    }

    fn in_copy(&self, sql: &str) -> String {
        self.shop.server().sql("copy", sql)
    }

    fn insert(&self) {
        self.shop.sql("INSERT INTO items SELECT count(*) FROM items");
    }

    #[track_caller]
    fn assert_heals(&self) {
        [&self.source, &self.sink].into_iter().for_each(until_healed);
        self.shop.assert_copy_is_exact("items");
        assert_eq!(self.in_copy("SELECT count(*) FROM events"), self.shop.events().len().to_string());
        assert!(records(&self.shop.broker, "dead").is_empty());
    }
}

/// A code of each class of errors in appendix A of PostgreSQL's manual that does not blame a row.
const CODES: [&str; 38] = [
    "03000", "08P01", "09000", "0A000", "0B000", "0F001", "0L000", "0P000", "0Z002", "10608", "20000", "21000",
    "24000", "25006", "26000", "27000", "28P01", "2BP01", "2D000", "2F005", "34000", "38000", "39P01", "3B001",
    "3D000", "3F000", "40001", "42501", "53300", "54011", "55000", "57P03", "58030", "72000", "F0000", "HV000",
    "P0002", "XX001",
];

/// A connection pooler that can refuse its clients with an error.
#[derive(Default)]
struct Pooler {
    refusal: Option<&'static str>,
    clients: Vec<TcpStream>,
}

fn serve(pooler: &Mutex<Pooler>, mut client: TcpStream, port: u16) -> io::Result<()> {
    let mut pooler = pooler.lock().expect("not poisoned");
    if let Some(code) = pooler.refusal {
        let fields = format!("SFATAL\0C{code}\0Mrefused\0\0");
        let _startup = client.read(&mut [0; 1000])?;
        return client.write_all(&[b"E", &(fields.len() as u32 + 4).to_be_bytes()[..], fields.as_bytes()].concat());
    }
    let server = TcpStream::connect(("127.0.0.1", port))?;
    for (mut from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client.try_clone()?)] {
        to.set_nodelay(true)?;
        std::thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
    }
    pooler.clients.push(client);
    Ok(())
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn refusal_with_each_class_of_error() {
    let (shop, listener) = (Shop::new(ITEMS), TcpListener::bind("127.0.0.1:0").unwrap());
    let (pooler, port, address) =
        (Arc::<Mutex<Pooler>>::default(), shop.server().port(), listener.local_addr().unwrap());
    let shared = Arc::clone(&pooler);
    std::thread::spawn(move || listener.incoming().flatten().for_each(|client| _ = serve(&shared, client, port)));
    let pair = Pair::start(shop, address.port());
    for code in CODES {
        pair.insert();
        pair.sink.pause(crate::support::LONG).unwrap();
        let clients =
            std::mem::replace(&mut *pooler.lock().unwrap(), Pooler { refusal: Some(code), clients: Vec::new() })
                .clients;
        clients.iter().for_each(|client| _ = client.shutdown(Shutdown::Both));
        pair.sink.resume();
        pair.insert();
        [&pair.source, &pair.sink].into_iter().for_each(|pipeline| until_error(pipeline, code));
        pooler.lock().unwrap().refusal = None;
        pair.assert_heals();
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn statement_that_fails_with_each_class_of_error() {
    let shop = Shop::new(ITEMS);
    let port = shop.server().port();
    let pair = Pair::start(shop, port);
    pair.in_copy(
        "CREATE TABLE fault (code text); GRANT SELECT ON fault TO cdc;
         CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF EXISTS (SELECT FROM public.fault) THEN RAISE USING ERRCODE = (SELECT code FROM public.fault); END IF;
           RETURN NEW; END $$;
         CREATE TRIGGER fail BEFORE INSERT ON events FOR EACH ROW EXECUTE FUNCTION fail()",
    );
    for code in CODES {
        pair.in_copy(&format!("INSERT INTO fault VALUES ('{code}')"));
        pair.insert();
        until_error(&pair.sink, code);
        pair.in_copy("DELETE FROM fault");
        pair.assert_heals();
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn changes_to_the_role_and_the_databases() {
    let shop = Shop::new(ITEMS);
    let port = shop.server().port();
    let pair = Pair::start(shop, port);
    let end_sessions = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'cdc'";
    for (pipeline, fault, error, repair) in [
        (&pair.source, "ALTER ROLE cdc NOLOGIN", "not permitted to log in", "ALTER ROLE cdc LOGIN"),
        (&pair.source, "ALTER ROLE cdc NOREPLICATION", "REPLICATION", "ALTER ROLE cdc REPLICATION"),
        (&pair.sink, "ALTER DATABASE copy CONNECTION LIMIT 0", "53300", "ALTER DATABASE copy CONNECTION LIMIT -1"),
        (&pair.sink, "REVOKE CONNECT ON DATABASE copy FROM public, cdc", "42501", "GRANT ALL ON DATABASE copy TO cdc"),
    ] {
        [fault, end_sessions].iter().for_each(|sql| _ = pair.shop.sql(sql));
        pair.insert();
        until_error(pipeline, error);
        pair.shop.sql(repair);
        pair.assert_heals();
    }
    for (fault, error, repair) in [
        // With the permission, a retry before the repair would create the table again.
        (
            "REVOKE CREATE ON SCHEMA public FROM public, pg_database_owner; ALTER TABLE events RENAME TO away",
            "events",
            "ALTER TABLE away RENAME TO events; GRANT CREATE ON SCHEMA public TO pg_database_owner",
        ),
        ("REVOKE INSERT ON events FROM cdc", "42501", "GRANT INSERT ON events TO cdc"),
    ] {
        pair.in_copy(fault);
        pair.insert();
        until_error(&pair.sink, error);
        pair.in_copy(repair);
        pair.assert_heals();
    }
}
