//! The tail source beside a copy of the same file with one fsync. Both read from the page cache. `TAIL_MB` sets the size.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{BufWriter, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use headwater::connect::tail::TailSource;
use headwater::{Broker, TopicCompression};

use crate::capture::anonymous_memory;
use crate::rounds::{compare, setting};

pub(crate) fn run() {
    let directory = tempfile::tempdir().expect("a directory");
    let (log, bytes) = (directory.path().join("access.log"), setting("TAIL_MB", 1000) * 1_000_000);
    let lines = write_log(&log, bytes);
    for (name, compression, target) in
        [("none", TopicCompression::Producer, "0.5"), ("zstd", TopicCompression::Zstd, "")]
    {
        let (peak_kb, stored) = (Cell::new(0), Cell::new(0));
        let ours = || {
            let data = tempfile::tempdir().expect("a directory");
            let broker = Broker::open(data.path()).expect("a broker");
            let source = broker.source("logs", TailSource::new([&log]));
            let start = Instant::now();
            let pipeline =
                source.topic_config(move |config| config.compression = compression).start().expect("started");
            // A record counts after its fsync.
            while pipeline.status().records < lines {
                assert_eq!(pipeline.status().error, None);
                peak_kb.set(peak_kb.get().max(anonymous_memory().unwrap_or(0)));
                std::thread::sleep(Duration::from_millis(5));
            }
            let took = start.elapsed();
            stored.set(size_of(data.path()));
            took
        };
        compare(&format!("Tailing an access log, compression {name} / a copy"), target, lines, ours, || copy(&log));
        let (peak, share) = (peak_kb.get() / 1000, stored.get() as f64 / bytes as f64);
        println!("| Its peak heap, and the data directory's share of the log's size | {peak} MB | | {share:.2} | |");
    }
}

/// Writes at least `bytes` of a web server's log in the combined format, and returns the number of lines.
fn write_log(path: &Path, bytes: u64) -> u64 {
    const AGENTS: [&str; 4] = [
        "Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36",
        "Mozilla/5.0 (X11; Linux x86_64; rv:133.0) Gecko/20100101 Firefox/133.0",
        "okhttp/4.12.0",
        "curl/8.11.1",
    ];
    const ROUTES: [&str; 5] = ["/api/v2/orders", "/api/v2/customers", "/products", "/static/images", "/search/results"];
    let (mut file, mut written, mut lines) = (BufWriter::new(File::create(path).expect("a file")), 0, 0_u64);
    while written < bytes {
        let noise = (lines ^ lines >> 7)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(29)
            .wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let ([a, b, c, agent, route, status, ..], second) = (noise.to_be_bytes(), lines / 500);
        let line = format!(
            "10.{a}.{b}.{c} - - [07/Jan/2030:{:02}:{:02}:{:02} +0000] \"GET {}/{} HTTP/1.1\" {} {} \"https://shop.example/\" \"{}\"\n",
            second / 3600 % 24,
            second / 60 % 60,
            second % 60,
            ROUTES[usize::from(route) % ROUTES.len()],
            noise % 1_000_000,
            if status < 10 { 404 } else { 200 },
            noise % 49_999,
            AGENTS[usize::from(agent) % AGENTS.len()],
        );
        file.write_all(line.as_bytes()).expect("written");
        (written, lines) = (written + line.len() as u64, lines + 1);
    }
    file.into_inner().expect("written").sync_all().expect("synced");
    lines
}

/// Copies through a buffer, so that no file system can share the blocks instead.
fn copy(path: &Path) -> Duration {
    let (mut to, mut buffer, start) = (tempfile::tempfile().expect("a file"), vec![0; 1 << 20], Instant::now());
    let mut from = File::open(path).expect("the log");
    while let count @ 1.. = from.read(&mut buffer).expect("read") {
        to.write_all(&buffer[..count]).expect("written");
    }
    to.sync_data().expect("synced");
    start.elapsed()
}

/// Returns the length of all files in or at `path`, with the space that is reserved at the end of a segment.
fn size_of(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_of(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}
