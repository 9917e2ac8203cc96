//! What an embedded broker costs while nothing is sent: a durable topic, a producer, and a group member that has committed.
//!
//! The measurement runs in a new process, so that the other rows' memory does not count.

use std::fs::{read_dir, read_to_string};
use std::process::Command;
use std::time::Duration;

use headwater::{Broker, Record, Start};

use crate::close;
use crate::log::scratch_dir;

/// The variable that makes this program measure the idle broker and nothing else.
pub(crate) const CHILD: &str = "HEADWATER_BENCH_IDLE";
const SETTLE: Duration = Duration::from_secs(3);
const MEASURE: Duration = Duration::from_secs(20);

pub(crate) fn print_from_child() {
    let status = Command::new(std::env::current_exe().expect("no path")).env(CHILD, "1").status();
    assert!(status.expect("cannot start the benchmark").success(), "the idle broker failed");
}

pub(crate) fn print() {
    let (dir, resident_before) = (scratch_dir(), resident_kib());
    let broker = Broker::open(dir.path()).expect("cannot open the broker");
    let mut producer =
        broker.topic("log").create().and_then(|topic| topic.producer()).expect("cannot create a producer");
    producer.produce(Record::new("v")).expect("send failed");
    let mut consumer = broker.consumer("g", Start::Earliest).topics(["log"]).build().expect("cannot join");
    consumer.poll(SETTLE).expect("poll failed").expect("no record").commit().expect("commit failed");
    std::thread::sleep(SETTLE);
    let before = threads();
    std::thread::sleep(MEASURE);
    let after = threads();
    let per_second = |field: usize| {
        let sum = |threads: &[[u64; 3]]| threads.iter().map(|thread| thread[field]).sum::<u64>();
        sum(&after).saturating_sub(sum(&before)) as f64 / MEASURE.as_secs_f64()
    };
    println!(
        "\nIdle broker: {} threads, {:.1} MiB resident, {:.1} wake-ups and {:.0} µs of CPU time per second",
        after.len() - 1,
        resident_kib().saturating_sub(resident_before) as f64 / 1024.0,
        per_second(2),
        per_second(0) / 1e3
    );
    drop((producer, consumer));
    close(broker, dir);
}

/// Returns each thread's nanoseconds on a core, nanoseconds of waiting for one, and number of time slices.
fn threads() -> Vec<[u64; 3]> {
    let read = |task: std::fs::DirEntry| {
        let text = read_to_string(task.path().join("schedstat")).expect("cannot read schedstat");
        let mut numbers = text.split_whitespace().map(|number| number.parse().expect("not a number"));
        [(); 3].map(|()| numbers.next().expect("too few numbers"))
    };
    read_dir("/proc/self/task").expect("cannot list the threads").flatten().map(read).collect()
}

fn resident_kib() -> u64 {
    let status = read_to_string("/proc/self/status").expect("cannot read the status");
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse().ok());
    kib.expect("the status has no VmRSS")
}
