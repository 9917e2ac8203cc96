//! Verification of a crashed disk in rows 16 and 17: by a broker, by a backup, and by read-only inspection.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::inspect::{Directory, Item};
use headwater::{Alert, Broker, Start, Topic};

use super::app::{App, Settings, Stop};
use super::model::{Found, Kind, Model, Sent};
use crate::image::DIR;

/// The contents of each topic that exists, by partition.
pub(super) type Contents = BTreeMap<Kind, Vec<Found>>;

/// Reads everything from a broker that has just opened, checks it against the model, and adopts it as the new state.
/// `is_healthy` means that the disk has never failed or been full.
pub(super) fn recovered(app: &App, is_healthy: bool) -> Result<Contents, Stop> {
    let mut contents = Contents::new();
    for (kind, topic) in &app.topics {
        contents.insert(*kind, read(topic)?);
    }
    let mut model = app.model().clone();
    check(&model, &contents).map_err(Stop::Violation)?;
    for name in app.broker.topics().expect("known").iter().filter(|name| !name.is_internal()) {
        if !model.topics.keys().any(|kind| kind.name() == name.as_str()) {
            return Err(Stop::Violation(format!("the deleted topic {name} has reappeared")));
        }
    }
    if let Some(topic) = app.topics.get(&Kind::Jobs).filter(|_| app.settings.has_group) {
        for (partition, commit) in (0..).zip(app.commits(topic)?) {
            let log = model.log(Kind::Jobs, partition);
            log.check_commit(commit, contents[&Kind::Jobs][partition as usize].offsets.end).map_err(Stop::Violation)?;
            log.commit_tried = commit;
        }
    }
    let mut alerts = app.broker.alerts()?;
    while let Ok(Some(alert)) = alerts.try_recv() {
        if is_false(&alert, &model, is_healthy) {
            return Err(Stop::Violation(format!("a false alert: {alert}")));
        }
    }
    model.topics.retain(|kind, _| contents.contains_key(kind));
    for (kind, topic) in &mut model.topics {
        topic.is_in_doubt = false;
        topic.logs.iter_mut().zip(&contents[kind]).for_each(|(log, found)| log.adopt(found));
    }
    (model.has_lost_cache, model.has_lost_cache_in_boot) = (false, false);
    *app.model() = model;
    app.record_durable_ends();
    Ok(contents)
}

/// Returns whether `alert` reports something that cannot have happened, given that no durable byte was changed. An ordinary
/// kill or power cut raises none.
fn is_false(alert: &Alert, model: &Model, is_healthy: bool) -> bool {
    match alert {
        Alert::LogTruncated { .. } => is_healthy && !model.has_lost_cache_in_boot,
        Alert::PartitionFenced { .. } => is_healthy,
        _ => true,
    }
}

fn check(model: &Model, contents: &Contents) -> Result<(), String> {
    for (kind, topic) in &model.topics {
        let Some(found) = contents.get(kind) else {
            if topic.is_in_doubt {
                continue;
            }
            return Err(format!("the topic {} is gone", kind.name()));
        };
        for (partition, log) in topic.logs.iter().enumerate() {
            let checked = log.check(*kind, &found[partition], !model.has_lost_cache);
            checked.map_err(|problem| format!("{}-{partition}: {problem}", kind.name()))?;
        }
    }
    Ok(())
}

fn read(topic: &Topic) -> Result<Vec<Found>, Stop> {
    let mut found = Vec::new();
    for partition in 0..topic.config().expect("known").partitions {
        found.push(Found { offsets: topic.offsets(partition)?, records: BTreeMap::new() });
    }
    let mut consumer = topic.consumer(Start::Earliest).max_poll_records(10_000).build()?;
    while let Some(batch) = consumer.poll(Duration::ZERO)? {
        for record in &batch {
            let sent = Sent::of(record.key(), record.value()).map_err(Stop::Violation)?;
            found[record.partition() as usize].records.insert(record.offset(), sent);
        }
    }
    Ok(found)
}

/// Takes all jobs. Checks that no acked job is delivered, and that every job without an ack is.
pub(super) fn queue(app: &App, contents: &Contents) -> Result<(), Stop> {
    let Some(logs) = contents.get(&Kind::Jobs).filter(|_| app.settings.has_queue) else { return Ok(()) };
    let jobs = app.open_queue()?.take_batch(10_000, Duration::ZERO)?;
    let id = |job: &headwater::Delivery| Sent::of(job.record().key(), job.record().value()).map(|sent| sent.id);
    let delivered: BTreeSet<u64> = jobs.iter().map(id).collect::<Result<_, _>>().map_err(Stop::Violation)?;
    let model = app.model().clone();
    if let Some(id) = delivered.intersection(&model.jobs_acked).next() {
        return Err(Stop::Violation(format!("job {id} was delivered again after its ack")));
    }
    let mut all = logs.iter().flat_map(|log| log.records.values());
    match all.find(|job| !delivered.contains(&job.id) && !model.jobs_tried.contains(&job.id)) {
        Some(job) => Err(Stop::Violation(format!("job {} was neither acked nor delivered", job.id))),
        None => Ok(()),
    }
}

/// Backs up a crashed disk without recovering it, and checks that the copy keeps every promise of the model.
pub(super) fn backup(fs: &Simulated, model: &Model, settings: &Settings) -> Result<(), Stop> {
    const COPY: &str = "/copy";
    Broker::builder().fs(fs.clone()).data_dir(DIR).min_free_bytes(0).backup(COPY)?;
    let app = App::open(&fs.crash(0), COPY, Arc::new(Mutex::new(model.clone())), settings)?;
    queue(&app, &recovered(&app, true)?)
}

/// What read-only inspection found.
pub(super) struct Inspected {
    contents: Contents,
    /// The partitions that have a torn tail.
    torn: Vec<(Kind, usize)>,
}

/// Reads a crashed disk as `headwater verify` does, from a copy that includes the page cache. Fails if it reports corruption.
pub(super) fn inspect(fs: &Simulated, model: &Model) -> Result<Inspected, Stop> {
    let directory = Directory::open_on(Arc::new(fs.kill()), DIR.as_ref())?;
    directory.check()?;
    let mut inspected = Inspected { contents: Contents::new(), torn: Vec::new() };
    for partition in directory.partitions() {
        let kind = model.topics.keys().find(|kind| kind.name() == partition.topic.as_str());
        let (mut records, mut problem) = (BTreeMap::new(), None);
        let report = directory.read(&partition, |item| {
            match item {
                Item::Record(_) if kind.is_none() => {}
                Item::Record(record) => match Sent::of(record.key(), record.value()) {
                    Ok(sent) => drop(records.insert(record.offset(), sent)),
                    Err(wrong) => problem = Some(wrong),
                },
                Item::Damage(damage) => problem = Some(format!("false corruption: {damage}")),
            }
            ControlFlow::Continue(())
        })?;
        problem.map_or(Ok(()), |problem| Err(Stop::Violation(problem)))?;
        if let Some(kind) = kind {
            inspected.torn.extend(report.torn.map(|_| (*kind, partition.partition as usize)));
            inspected.contents.entry(*kind).or_default().push(Found { offsets: report.offsets, records });
        }
    }
    Ok(inspected)
}

impl Inspected {
    /// Checks that inspection foretold what recovery found.
    pub(super) fn compare(&self, app: &App, recovered: &Contents) -> Result<(), String> {
        if self.contents != *recovered {
            let ended = Vec::from_iter(app.topics.values().flat_map(Topic::recovery).map(|it| (it.ended, &it.torn)));
            return Err(format!("inspection found {:?}, but recovery {recovered:?} after {ended:?}", self.contents));
        }
        let is_whole =
            |(kind, at): &&(Kind, usize)| app.topics[kind].recovery().nth(*at).is_some_and(|r| r.torn.is_none());
        match self.torn.iter().find(is_whole) {
            Some(partition) => Err(format!("inspection reports {partition:?} as torn, but recovery cut nothing")),
            None => Ok(()),
        }
    }
}
