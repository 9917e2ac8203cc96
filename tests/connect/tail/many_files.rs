//! Many files: their handles, and the cost of their checkpoints.

use std::fs;
use std::sync::atomic::Ordering;

use crate::support::LONG;
use crate::tail::{Logs, probe};

fn name(number: u32) -> String {
    format!("{number:05}-{}.log", "checkout-service".repeat(12))
}

#[test]
fn fifty_thousand_files_take_few_handles_and_a_small_checkpoint() {
    let logs = Logs::new();
    (0..50_000).for_each(|number| _ = logs.append(&name(number), format!("{number}\n")));
    let (source, controls) = probe(logs.source("*.log").max_open_files(5));
    let pipeline = logs.start(source);
    pipeline.wait_until_caught_up(5 * LONG).unwrap();
    let open = || fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| entry.ok()?.path().read_link().ok());
    controls.between_polls(|| assert_eq!(open().filter(|path| path.starts_with(logs.directory.path())).count(), 5));

    (0..3).for_each(|number| _ = logs.append(&name(number), "more\n"));
    assert_eq!(logs.caught_up(&pipeline).len(), 50_003);
    assert!(controls.checkpoint_len.load(Ordering::Relaxed) < 8 << 10);
    pipeline.stop(LONG).unwrap();
    logs.append(&name(49_999), "last\n");
    assert_eq!(logs.run(logs.source("*.log")), ["last"]);
}
