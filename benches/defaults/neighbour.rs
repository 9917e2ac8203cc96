//! The p99 of a fsynced send that is due every 5 ms, while another thread sends 100 MiB/s to another topic in records of 1 KiB.
//! Each side runs for five seconds after one to warm up. The figure is the inverse of the p99, so more is better.
//!
//! - `neighbour`: the stream has `Acks::Appended`, in single sends. `neighbour-batches` sends 64 records at a time.
//! - `neighbour-retention`: those batches, of which only the last 128 MiB are kept.
//! - `neighbour-synced`: the stream waits for an fsync after each batch of 512 records.
//!
//! The baseline is the least code. It writes files of 64 MiB, starts the write-back of each MiB at once, and fsyncs once a
//! second. Its small record goes into a file that was written beforehand.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, Record, Retention};

use crate::log::{producer, scratch_dir, value};
use crate::rounds::{Options, remove};
use crate::{Rounds, VALUE_BYTES, close, scaled};

const MIB: u64 = 1 << 20;
const RECORD_BYTES: usize = 1024;
const BYTES_PER_SECOND: u64 = 100 * MIB;
const FILE_BYTES: u64 = 64 * MIB;
const FILES_KEPT: u64 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    Singles,
    Batches,
    Retention,
    Synced,
}

impl Stream {
    /// Returns the number of records between two pauses.
    fn burst(self) -> usize {
        if self == Self::Synced { 512 } else { 64 }
    }
}

pub(crate) fn compare(options: &Options, stream: Stream) -> Rounds {
    let measure = |side: fn(&Options, Stream) -> f64| {
        // A disk discards the blocks of the previous side's files about two seconds later, which stalls any write for 150 ms.
        thread::sleep(Duration::from_millis(scaled(options, 3e3)));
        side(options, stream)
    };
    options.interleave(|| measure(headwater), || measure(least_code))
}

fn headwater(options: &Options, stream: Stream) -> f64 {
    let dir = scratch_dir();
    let broker = Broker::open(dir.path()).expect("cannot open the broker");
    let kept =
        if stream == Stream::Retention { Retention::bytes(FILES_KEPT * FILE_BYTES) } else { Retention::forever() };
    let acks = if stream == Stream::Synced { Acks::Synced } else { Acks::Appended };
    let mut bulk = producer(&broker.topic("bulk").retention(kept).create().expect("cannot create a topic"), acks);
    let mut small = producer(&broker.topic("small").create().expect("cannot create a topic"), Acks::Synced);
    let value = value(RECORD_BYTES);
    let records = vec![Record::new(&value); stream.burst()];
    let send_burst = || match stream {
        Stream::Singles => records.iter().for_each(|it| _ = bulk.produce(it.clone()).expect("send failed")),
        _ => drop(bulk.send_batch(&records).expect("send failed")),
    };
    let send = || _ = small.produce(Record::new(&value[..VALUE_BYTES])).expect("send failed");
    let figure = run(options, stream, send_burst, send);
    close(broker, dir);
    figure
}

fn least_code(options: &Options, stream: Stream) -> f64 {
    #[allow(unsafe_code, reason = "rustix lacks this call, which takes no pointer")]
    unsafe extern "C" {
        safe fn sync_file_range(fd: i32, offset: u64, bytes: u64, flags: u32) -> i32;
    }
    const SYNC_FILE_RANGE_WRITE: u32 = 2;
    let dir = scratch_dir();
    let path = |number: u64| dir.path().join(number.to_string());
    let small = File::create(dir.path().join("small")).expect("cannot create a file");
    small.write_all_at(&[0; 4096], 0).and_then(|()| small.sync_all()).expect("write failed");
    let burst = value(stream.burst() * RECORD_BYTES);
    let mut file = File::create(path(0)).expect("cannot create a file");
    let mut written = 0;
    let write_burst = || {
        file.write_all_at(&burst, written % FILE_BYTES).expect("write failed");
        written += burst.len() as u64;
        if stream == Stream::Synced || written % BYTES_PER_SECOND == 0 {
            file.sync_data().expect("fsync failed");
        } else if written % MIB == 0 {
            assert_eq!(sync_file_range(file.as_raw_fd(), (written - MIB) % FILE_BYTES, MIB, SYNC_FILE_RANGE_WRITE), 0);
        }
        if written % FILE_BYTES == 0 {
            let number = written / FILE_BYTES;
            file = File::create(path(number)).expect("cannot create a file");
            if stream == Stream::Retention && number > FILES_KEPT {
                fs::remove_file(path(number - FILES_KEPT - 1)).expect("cannot delete a file");
            }
        }
    };
    let write = || small.write_all_at(&[7; VALUE_BYTES], 0).and_then(|()| small.sync_data()).expect("write failed");
    let figure = run(options, stream, write_burst, write);
    drop(file);
    remove(dir);
    figure
}

/// Returns the inverse of the p99 of `send`, in 1/s.
fn run(options: &Options, stream: Stream, send_burst: impl FnMut() + Send, send: impl FnMut()) -> f64 {
    let time = Duration::from_millis(scaled(options, 6e3));
    let pause = Duration::from_secs_f64((stream.burst() * RECORD_BYTES) as f64 / BYTES_PER_SECOND as f64);
    let mut latencies = thread::scope(|scope| {
        scope.spawn(|| paced(time, pause, send_burst));
        paced(time, Duration::from_millis(5), send)
    });
    latencies.drain(..latencies.len() / 6);
    latencies.sort();
    1.0 / latencies[latencies.len() * 99 / 100].as_secs_f64()
}

/// Calls `work` at each `interval`, and returns how long after its due time each call has ended.
fn paced(time: Duration, interval: Duration, mut work: impl FnMut()) -> Vec<Duration> {
    let start = Instant::now();
    let call = |due: Duration| {
        thread::sleep(due.saturating_sub(start.elapsed()));
        work();
        start.elapsed() - due
    };
    (0..).map(|number| interval * number).take_while(|due| *due < time).map(call).collect()
}
