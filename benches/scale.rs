//! The cost of a partition: time to create, recover and close many of them, and their files, disk space and memory.
//!
//! ```text
//! cargo bench --bench scale -- [--rounds N] [--topics] [PARTITIONS ...]
//! cargo bench --bench scale -- --idle [--rounds N] [ROW ...]
//! cargo bench --bench scale -- --jobs [ROW ...]
//! ```
//! The defaults are 3 rounds of 1,000 and 10,000 partitions in one topic. With `--topics`, each partition is a topic.
//! `--idle` and `--jobs` measure single operations instead, as the modules `idle_state` and `job_state` describe.
//!
//! # Method
//! Each round has a new directory and two child processes, both limited to 256 open files. Linux only.
//! - The first child creates the partitions, while a thread sends a record with `Acks::Appended` to another topic every
//!   millisecond, looking the topic up by name each time as a Kafka request does. It then sends one synced record to each
//!   partition. Disk space counts the allocated blocks of all files and directories, and memory the growth of the
//!   resident set. The parent kills the child with SIGKILL as soon as it has reported these.
//! - The second child opens the directory. *First ack* ends when one synced record to the last partition is acknowledged,
//!   and *all served* when the record of every partition has been read. Both start when the parent spawns the process.
//!   The child then idles for 1 s, to measure the CPU time of what is left in the background, and closes the broker.
//! - The output has the median and the range of the rounds.
#![allow(clippy::print_stdout)]

#[cfg(target_os = "linux")]
#[path = "common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;
#[cfg(target_os = "linux")]
#[path = "common/rounds.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod rounds;
#[cfg(target_os = "linux")]
#[path = "common/idle_state.rs"]
mod idle_state;
#[cfg(target_os = "linux")]
#[path = "common/job_state.rs"]
mod job_state;

fn main() {
    #[cfg(target_os = "linux")]
    linux::main();
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io::{BufRead, BufReader, Read};
    use std::os::unix::fs::MetadataExt;
    use std::path::Path;
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};
    use std::{env, fs, thread};

    use headwater::{Acks, Broker, Record, Start, Topic};
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    use rustix::time::{ClockId, clock_gettime};

    use crate::log::{producer, scratch_dir, value};

    /// Environment variable that makes this program run as a child. Its value is `<role> <topics> <partitions> <directory>`.
    const CHILD: &str = "HEADWATER_BENCH_SCALE";
    const OPEN_FILES: u64 = 256;
    const PATIENCE: Duration = Duration::from_secs(600);
    /// The value with which a child asks the parent for the time since it was spawned.
    const SINCE_SPAWN: &str = "now";
    const DONE: &str = "done";

    /// The number of topics, and of partitions in each.
    #[derive(Clone, Copy)]
    struct Shape {
        topics: u32,
        partitions: u32,
    }

    pub(crate) fn main() {
        if let Ok(order) = env::var(CHILD) {
            return child(&order);
        }
        if env::args().any(|word| word == "--idle") {
            return crate::idle_state::print();
        }
        if env::args().any(|word| word == "--jobs") {
            return crate::job_state::print().expect("a call failed");
        }
        let (mut rounds, mut as_topics, mut is_bench, mut counts) = (3, false, false, Vec::new());
        let mut words = env::args().skip(1);
        while let Some(word) = words.next() {
            match word.as_str() {
                "--bench" => is_bench = true,
                "--topics" => as_topics = true,
                "--rounds" => rounds = words.next().and_then(|n| n.parse().ok()).expect("--rounds needs a number"),
                count => counts.extend(count.parse::<u32>().ok()),
            }
        }
        if counts.is_empty() {
            // Without the `--bench` flag that `cargo bench` passes, this is a smoke test.
            (counts, rounds) = if is_bench { (vec![1_000, 10_000], rounds) } else { (vec![20], 1) };
        }
        for count in counts {
            let shape =
                if as_topics { Shape { topics: count, partitions: 1 } } else { Shape { topics: 1, partitions: count } };
            println!("{} topic(s) of {} partition(s), {rounds} round(s)", shape.topics, shape.partitions);
            let rounds: Vec<_> = (0..rounds).map(|_| round(shape)).collect();
            for (row, (name, _)) in rounds[0].iter().enumerate() {
                let mut values: Vec<f64> = rounds.iter().map(|round| round[row].1).collect();
                values.sort_by(f64::total_cmp);
                let (median, least, most) = (values[values.len() / 2], values[0], values[values.len() - 1]);
                println!("  {name:<44} {median:>9.3}  ({least:.3} to {most:.3})");
            }
        }
    }

    /// Runs the two children and returns their figures by name.
    fn round(Shape { topics, partitions }: Shape) -> Vec<(String, f64)> {
        let (dir, mut figures) = (scratch_dir(), Vec::new());
        for role in ["fill", "recover"] {
            let this = env::current_exe().expect("cannot find the path of this executable");
            let order = format!("{role} {topics} {partitions} {}", dir.path().display());
            let started = Instant::now();
            let spawned = Command::new(this).env(CHILD, order).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
            let mut child = spawned.expect("cannot start the child process");
            let mut lines = BufReader::new(child.stdout.take().expect("the output is piped")).lines();
            loop {
                let line = lines.next().and_then(Result::ok).expect("the child failed; its message is above");
                let Some((name, value)) = line.split_once('=') else { break };
                let value = if value == SINCE_SPAWN { Ok(started.elapsed().as_secs_f64()) } else { value.parse() };
                figures.push((name.to_owned(), value.expect("the child printed no number")));
            }
            child.kill().expect("cannot kill the child");
            child.wait().expect("cannot wait for the child");
        }
        figures
    }

    fn child(order: &str) {
        let [role, topics, partitions, dir] = order.splitn(4, ' ').collect::<Vec<_>>()[..] else { panic!("bad order") };
        let shape =
            Shape { topics: topics.parse().expect("a number"), partitions: partitions.parse().expect("a number") };
        let limit = Rlimit { current: Some(OPEN_FILES), ..getrlimit(Resource::Nofile) };
        setrlimit(Resource::Nofile, limit).expect("cannot limit the open files");
        let broker = Broker::builder().data_dir(dir).max_topics(usize::MAX).open().expect("cannot open the broker");
        if role == "fill" {
            fill(&broker, shape)
        } else {
            recover(&broker, shape)
        }
        println!("{DONE}");
        // Standard input closes when the parent exits, so the child cannot be left running.
        let _ = std::io::stdin().read(&mut [0]);
    }

    fn fill(broker: &Broker, shape: Shape) {
        let send_to_other = || {
            let started = Instant::now();
            let other = broker.topic("other").open_or_create().expect("cannot open the topic");
            producer(&other, Acks::Appended).produce(Record::new("v")).expect("send failed");
            started.elapsed()
        };
        send_to_other();
        let (memory, disk) = (resident_bytes(), disk_bytes(broker.data_dir()));
        let create = |number| broker.topic(&format!("t{number}")).partitions(shape.partitions).create();
        let (topics, longest) = thread::scope(|scope| {
            let creating = scope.spawn(|| {
                let started = Instant::now();
                let topics: Vec<Topic> =
                    (0..shape.topics).map(|at| create(at).expect("cannot create a topic")).collect();
                println!("create, s={}", started.elapsed().as_secs_f64());
                topics
            });
            let mut longest = Duration::ZERO;
            while !creating.is_finished() {
                longest = longest.max(send_to_other());
                thread::sleep(Duration::from_millis(1));
            }
            (creating.join().expect("the creating thread panicked"), longest)
        });
        println!("longest send to another topic meanwhile, s={}", longest.as_secs_f64());

        let (started, value) = (Instant::now(), value(100));
        let records: Vec<_> = (0..shape.partitions).map(|at| Record::new(&value).partition(at)).collect();
        for topic in &topics {
            for records in records.chunks(1000) {
                producer(topic, Acks::Synced).send_batch(records).expect("send failed");
            }
        }
        println!("one synced record in each, s={}", started.elapsed().as_secs_f64());
        let each = |bytes: u64| bytes as f64 / 1024.0 / f64::from(shape.topics * shape.partitions);
        println!("open files={}", fs::read_dir("/proc/self/fd").expect("cannot list the open files").count());
        println!("resident memory per partition, KiB={}", each(resident_bytes().saturating_sub(memory)));
        println!("disk per partition, KiB={}", each(disk_bytes(broker.data_dir()).saturating_sub(disk)));
    }

    fn recover(broker: &Broker, shape: Shape) {
        let open = |number| broker.topic(&format!("t{number}")).open().expect("cannot open a topic");
        let last = Record::new("after the restart").partition(shape.partitions - 1);
        producer(&open(shape.topics - 1), Acks::Synced).produce(last).expect("send failed");
        println!("after kill -9: first ack, s={SINCE_SPAWN}");
        for number in 0..shape.topics {
            let mut consumer = open(number).consumer(Start::Earliest).build().expect("cannot create a consumer");
            let mut missing = shape.partitions as usize;
            while missing > 0 {
                let batch = consumer.poll(Duration::from_secs(10)).expect("poll failed").expect("a record is lost");
                missing -= batch.iter().filter(|record| record.offset() == 0).count();
            }
        }
        println!("after kill -9: all served, s={SINCE_SPAWN}");
        let cpu = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).expect("a CPU time is positive");
        let before = cpu();
        thread::sleep(Duration::from_secs(1));
        println!("CPU time in the next second, s={}", (cpu() - before).as_secs_f64());
        let started = Instant::now();
        broker.clone().close(PATIENCE).expect("cannot close the broker");
        println!("close, s={}", started.elapsed().as_secs_f64());
    }

    fn resident_bytes() -> u64 {
        let status = fs::read_to_string("/proc/self/status").expect("cannot read the process status");
        let kib =
            status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse::<u64>().ok());
        kib.expect("the status has no resident set size") << 10
    }

    /// Returns the allocated size of `path` and everything in it. A file that disappears meanwhile counts as zero.
    fn disk_bytes(path: &Path) -> u64 {
        let Ok(metadata) = fs::metadata(path) else { return 0 };
        let entries = metadata.is_dir().then(|| fs::read_dir(path).expect("cannot list a directory"));
        metadata.blocks() * 512 + entries.into_iter().flatten().flatten().map(|it| disk_bytes(&it.path())).sum::<u64>()
    }
}
