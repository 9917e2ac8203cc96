//! The source and the sink resume by themselves after each of SQLite's errors, which lasts until they have reported it.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;

use headwater::Start;
use headwater::connect::sqlite::{SqliteSink, SqliteSource};
use headwater::connect::{OnBadRecord, Pipeline};

use super::{Site, connect, query, run};
use crate::support::{LONG, records, until_error, until_healed};

/// Writes one byte of a file, and returns the one that was there.
fn swap_byte(path: &Path, at: u64, byte: u8) -> u8 {
    let (mut file, mut old) = (File::options().read(true).write(true).open(path).expect("opened"), [0]);
    file.seek(SeekFrom::Start(at)).and_then(|_| file.read_exact(&mut old)).expect("read");
    file.seek(SeekFrom::Start(at)).and_then(|_| file.write_all(&[byte])).expect("written");
    old[0]
}

/// Makes `pipeline` meet each error in the database at `path`, whose `table` is on its second page. `add` gives it work.
fn meet_each_error(pipeline: &Pipeline, path: &Path, table: &str, mut add: impl FnMut()) {
    let mut meet = |error: &str, cause: &mut dyn FnMut() -> Box<dyn FnOnce()>| {
        pipeline.pause(LONG).expect("paused");
        add();
        run(&connect(path), "PRAGMA wal_checkpoint(TRUNCATE)");
        let repair = cause();
        pipeline.resume();
        until_error(pipeline, error);
        repair();
        until_healed(pipeline);
    };
    // SQLITE_READONLY, SQLITE_NOTADB and SQLITE_CORRUPT
    for (at, byte, error) in [(18, 3, "read-only"), (0, b'X', "not a database"), (4096, 0xff, "malformed")] {
        meet(error, &mut || {
            let (path, old) = (path.to_owned(), swap_byte(path, at, byte));
            Box::new(move || _ = swap_byte(&path, at, old))
        });
    }
    // SQLITE_BUSY and SQLITE_ERROR
    let trigger = |event| format!("CREATE TRIGGER on_{event} BEFORE {event} ON {table} BEGIN SELECT unknown(); END;");
    let triggers = trigger("INSERT") + &trigger("DELETE");
    for (fault, error, repair) in [
        ("BEGIN EXCLUSIVE", "locked", "COMMIT"),
        (&triggers, "no such function", "DROP TRIGGER on_INSERT; DROP TRIGGER on_DELETE"),
    ] {
        meet(error, &mut || {
            let database = connect(path);
            run(&database, fault);
            Box::new(move || run(&database, repair))
        });
    }
    // SQLITE_CANTOPEN
    meet(&path.file_name().expect("a name").to_string_lossy(), &mut || {
        let (path, aside) = (path.to_owned(), path.with_extension("aside"));
        fs::rename(&path, &aside).and_then(|()| fs::create_dir(&path)).expect("moved");
        Box::new(move || fs::remove_dir(&path).and_then(|()| fs::rename(&aside, &path)).expect("moved back"))
    });
}

#[test]
fn source_and_sink_resume_after_each_error() {
    let site = Site::new();
    let (app, copy) = (site.path("app.db"), site.path("copy.db"));
    run(&connect(&app), "CREATE TABLE headwater_outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, value)");
    run(&connect(&copy), "CREATE TABLE t (n)");
    let source = site.broker.source("out", SqliteSource::new(&app)).start().unwrap();
    let sink = site.broker.sink("copy", Start::Earliest, SqliteSink::new(&copy).append_to("t")).topics(["out"]);
    let sink = sink.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap();
    let mut numbers = 0..;
    let mut insert = || {
        let number = numbers.next().unwrap();
        run(&connect(&app), &format!("INSERT INTO headwater_outbox (value) VALUES (json_object('n', {number}))"));
    };
    meet_each_error(&source, &app, "headwater_outbox", &mut insert);
    meet_each_error(&sink, &copy, "t", || (insert(), until_healed(&source)).1);
    assert_eq!(query(&connect(&copy), "SELECT n FROM t"), Vec::from_iter((0..12).map(|number| number.to_string())));
    assert!(records(&site.broker, "dead").is_empty());
}
