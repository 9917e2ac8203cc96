//! What the tests of all connectors share.

use headwater::memory::Consumer;
use std::time::{Duration, Instant};

use headwater::connect::{Pipeline, PipelineState};
use headwater::{Alert, Broker, OwnedRecord, Start};

/// The deadline of every wait. A test reaches it only when it fails.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// Blocks until `is_done` returns `true`.
#[track_caller]
pub(crate) fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < LONG, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Blocks until the pipeline has failed, and returns its error.
#[track_caller]
pub(crate) fn failure(pipeline: &Pipeline) -> String {
    until("the pipeline to fail", || pipeline.status().state == PipelineState::Failed);
    pipeline.status().error.expect("a failed pipeline has an error")
}

/// Returns the alerts up to the first that contains `text`.
#[track_caller]
pub(crate) fn alerts_until(alerts: &mut Consumer<Alert>, text: &str) -> Vec<Alert> {
    let mut raised = Vec::new();
    until(text, || {
        raised.extend(alerts.try_recv().expect("an open broker"));
        raised.last().is_some_and(|alert| alert.to_string().contains(text))
    });
    raised
}

/// Returns all records of a topic, or none if it does not exist.
pub(crate) fn records(broker: &Broker, topic: &str) -> Vec<OwnedRecord> {
    let Ok(topic) = broker.topic(topic).open() else { return Vec::new() };
    let (mut consumer, mut all) = (topic.consumer(Start::Earliest).build().expect("a consumer"), Vec::new());
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("polled") {
        all.extend(batch.iter().map(|record| record.to_owned_record()));
    }
    all
}

/// Returns the values of all records of a topic, as text.
pub(crate) fn values(broker: &Broker, topic: &str) -> Vec<String> {
    let text = |record: OwnedRecord| String::from_utf8_lossy(&record.value.unwrap_or_default()).into_owned();
    records(broker, topic).into_iter().map(text).collect()
}

/// Returns the value of a record's last header called `name`, as text.
pub(crate) fn header(record: &OwnedRecord, name: &str) -> Option<String> {
    let (_, value) = record.headers.iter().rfind(|(header, _)| header == name)?;
    Some(String::from_utf8_lossy(value.as_deref()?).into_owned())
}
