//! Verification of a crashed disk: opens it as an application would, reads every record and compares with the model.

use std::path::Path;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::Platform;
use headwater::time::Clock;
use headwater::{Alert, Broker, Error, ShutdownKind, Start, Timestamp, Topic, TopicPartition, Visibility};

use crate::model::{Loss, Model};

pub(crate) const DIR: &str = "/data";
pub(crate) const TOPIC: &str = "orders";
pub(crate) const GROUP: &str = "billing";

/// The state found after recovery, with the broker still open.
pub(crate) struct Recovered {
    pub(crate) broker: Broker,
    /// The topic, or `None` if the crash undid its creation.
    pub(crate) topic: Option<Topic>,
    /// End offset of each partition.
    pub(crate) ends: Vec<u64>,
    /// The group's committed offset in each partition. Empty if the model has no group.
    pub(crate) committed: Vec<Option<u64>>,
}

/// Opens a broker on a simulated disk, with no background threads, a manual clock and no free-space reserve.
pub(crate) fn open(fs: &Simulated) -> Result<Broker, Error> {
    let clock = Clock::manual(Timestamp(1_700_000_000_000));
    Broker::builder().fs(fs.clone()).data_dir(DIR).clock(clock).min_free_bytes(0).open()
}

/// Returns whether `path` is a file of the shared write-ahead log.
pub(crate) fn is_shared_file(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("wal-"))
}

/// Opens the broker, reads all records and committed offsets, and checks them against the model.
pub(crate) fn verify(fs: &Simulated, model: &Model, loss: Loss) -> Result<Recovered, String> {
    let broker = open(fs).map_err(|error| format!("cannot open the broker: {error}"))?;
    let topic = match broker.topic(TOPIC).open() {
        Err(Error::UnknownTopic { .. }) if !model.exists => {
            return Ok(Recovered { broker, topic: None, ends: Vec::new(), committed: Vec::new() });
        }
        opened => opened.map_err(|error| format!("cannot open the topic: {error}"))?,
    };
    check_reports(&topic, loss)?;
    let ends = read(&topic, model, Visibility::Committed)?;
    for (partition, end) in ends.iter().enumerate() {
        let at = |problem| format!("partition {partition}: {problem}");
        let published = topic.offsets(partition as u32).map_err(|error| error.to_string())?.end;
        if published != *end {
            return Err(at(format!("reading ended at {end}, but the log end offset is {published}")));
        }
        model.partitions[partition].check_end(*end, loss).map_err(at)?;
    }
    let mut committed = Vec::new();
    if model.has_group {
        committed = find_commits(&broker, &topic)?;
        for (partition, found) in committed.iter().enumerate() {
            let checked = model.partitions[partition].check_commit(*found, ends[partition], loss);
            checked.map_err(|problem| format!("partition {partition}: {problem}"))?;
        }
    }
    // Only `Both` includes writes that were lost without a reboot, which is not ordinary.
    check_no_alert_except(&broker, |alert| loss == Loss::Both && matches!(alert, Alert::LogTruncated { .. }))?;
    Ok(Recovered { broker, topic: Some(topic), ends, committed })
}

/// Checks that the broker has raised no alert about its files. A crash that has cost no acked record is no reason for one.
pub(crate) fn check_no_alert(broker: &Broker) -> Result<(), String> {
    check_no_alert_except(broker, |_| false)
}

pub(crate) fn check_no_alert_except(broker: &Broker, is_allowed: impl Fn(&Alert) -> bool) -> Result<(), String> {
    let mut alerts = broker.alerts().map_err(|error| error.to_string())?;
    let alert = alerts.try_iter().flatten().find(|alert| !is_allowed(alert));
    alert.map_or(Ok(()), |alert| Err(format!("a false alert: {alert}")))
}

/// Reads a topic from its first record to its last, checks each, and returns where each partition ended.
pub(crate) fn read(topic: &Topic, model: &Model, visibility: Visibility) -> Result<Vec<u64>, String> {
    let refused = |error: Error| format!("reading failed: {error}");
    let mut ends = vec![0; model.partitions.len()];
    let consumer = topic.consumer(Start::Earliest).visibility(visibility).max_poll_records(10_000);
    let mut consumer = consumer.build().map_err(refused)?;
    while let Some(batch) = consumer.poll(Duration::ZERO).map_err(refused)? {
        if !batch.skipped().is_empty() {
            return Err(format!("corrupt ranges were skipped: {:?}", batch.skipped()));
        }
        for record in &batch {
            let partition = record.partition() as usize;
            if record.offset() != ends[partition] {
                return Err(format!("partition {partition}: offset {} after {}", record.offset(), ends[partition]));
            }
            let checked = model.partitions[partition].check_record(record.offset(), record.key(), record.value());
            checked.map_err(|problem| format!("partition {partition}: {problem}"))?;
            ends[partition] += 1;
        }
    }
    Ok(ends)
}

fn check_reports(topic: &Topic, loss: Loss) -> Result<(), String> {
    for (report, metrics) in topic.recovery().zip(topic.metrics()) {
        let is_plausible = match report.ended {
            ShutdownKind::New | ShutdownKind::Closed => report.torn.is_none(),
            ShutdownKind::ProcessDied => loss != Loss::Power,
            // Only Linux can tell a crash of the process from one of the machine.
            ShutdownKind::MachineDied => loss != Loss::Process || crate::platform::chosen() != Platform::Linux,
            _ => true,
        };
        if !is_plausible || !report.skipped.is_empty() || report.end_offset != metrics.log_end {
            return Err(format!("impossible recovery report after {loss:?}: {report:?} with {metrics:?}"));
        }
        // Records that are readable now must survive the next power cut.
        if (loss == Loss::Power || report.ended == ShutdownKind::MachineDied) && metrics.durable_end != metrics.log_end
        {
            return Err(format!("the recovered records are not durable: {metrics:?}"));
        }
    }
    Ok(())
}

fn find_commits(broker: &Broker, topic: &Topic) -> Result<Vec<Option<u64>>, String> {
    let consumer = broker.consumer(GROUP, Start::Earliest).topics([TOPIC]).build();
    let consumer = consumer.map_err(|error| format!("cannot join the group: {error}"))?;
    let name = |partition| TopicPartition { topic: topic.name().clone(), partition };
    Ok((0..topic.config().expect("known").partitions).map(|partition| consumer.committed(&name(partition))).collect())
}
