//! Replay of a backlog that is not in the page cache, compared with `read` of the same files.
//!
//! The backlog has 1 GiB of values of 1 KiB from single sends, in one partition or spread over 64. The broker is closed and
//! opened again, and the files are dropped from the page cache before each side runs. The baseline reads each segment in pieces of
//! 1 MiB up to its unused part, and verifies nothing.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, Record, Start};
use rustix::fs::{Advice, fadvise};

use crate::log::{producer, scratch_dir, value};
use crate::rounds::{Options, per_second};
use crate::{Rounds, close, scaled};

pub(crate) fn compare(options: &Options, partitions: u32) -> Rounds {
    let (dir, value, records) = (scratch_dir(), value(1024), scaled(options, f64::from(1 << 20)));
    let open = || Broker::open(dir.path()).expect("cannot open the broker");
    let broker = open();
    let topic = broker.topic("log").partitions(partitions).create().expect("cannot create the topic");
    let mut producer = producer(&topic, Acks::Appended);
    (0..records).for_each(|_| _ = producer.produce(Record::new(&value)).expect("send failed"));
    drop((producer, topic));
    broker.close(Duration::from_secs(600)).expect("cannot close the broker");
    let files = segments(dir.path());
    let rate = |read: &dyn Fn()| {
        for path in &files {
            fadvise(File::open(path).expect("cannot open a segment"), 0, None, Advice::DontNeed).expect("no advice");
        }
        let start = Instant::now();
        read();
        per_second(records, start.elapsed()) / 1e6
    };
    let ours = || {
        // A broker keeps the pages that it has mapped in the page cache.
        let broker = open();
        broker.topic("log").open().expect("cannot open the topic");
        let rate = rate(&|| assert_eq!(replay(&broker), records));
        broker.close(Duration::from_secs(600)).expect("cannot close the broker");
        rate
    };
    let rates = options.interleave(ours, || rate(&|| files.iter().for_each(|path| read_used(path))));
    close(open(), dir);
    rates
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let list = |dir: PathBuf| std::fs::read_dir(dir).expect("cannot list").map(|it| it.expect("an entry").path());
    let mut files = Vec::from_iter(list(dir.join("topics")).flat_map(list));
    files.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    files.sort();
    files
}

fn replay(broker: &Broker) -> u64 {
    let mut consumer = broker.reader(Start::Earliest).topics(["log"]).build().expect("cannot create a consumer");
    let mut count = 0;
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("cannot read the log") {
        count += batch.len() as u64;
    }
    count
}

fn read_used(path: &Path) {
    let (mut file, mut buffer) = (File::open(path).expect("cannot open a segment"), vec![0; 1 << 20]);
    while file.read(&mut buffer).expect("cannot read a segment") == buffer.len() && !buffer.ends_with(&[0; 4096]) {}
}
