//! What the tests of all connectors share.

use headwater::memory::Consumer;
use std::time::Duration;

use headwater::connect::{Pipeline, PipelineState};
use headwater::{Alert, Broker, OwnedRecord, Start};

pub(crate) use crate::waiting::until;

/// The deadline of every wait. A test reaches it only when it fails.
pub(crate) const LONG: Duration = Duration::from_secs(60);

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

/// A generator of random numbers, by xorshift.
#[cfg(any(feature = "sqlite", all(feature = "files", unix)))]
pub(crate) struct Random(u64);

#[cfg(any(feature = "sqlite", all(feature = "files", unix)))]
impl Random {
    pub(crate) fn from_seed(seed: u64) -> Self {
        Self(seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }
}

/// Blocks until the pipeline reports an error that contains `text`.
#[cfg(any(feature = "postgres", feature = "sqlite", feature = "files", feature = "http"))]
#[track_caller]
pub(crate) fn until_error(pipeline: &Pipeline, text: &str) {
    let (start, has_it) =
        (std::time::Instant::now(), || pipeline.status().error.is_some_and(|error| error.contains(text)));
    while !has_it() {
        assert!(start.elapsed() < LONG, "no error with {text:?}: {:?}", pipeline.status());
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Blocks until a pipeline, which may have failed, has caught up and reports no error.
#[cfg(any(feature = "postgres", feature = "sqlite", feature = "files"))]
#[track_caller]
pub(crate) fn until_healed(pipeline: &Pipeline) {
    let start = std::time::Instant::now();
    while pipeline.wait_until_caught_up(LONG).is_err() || pipeline.status().error.is_some() {
        assert!(start.elapsed() < LONG, "the pipeline does not heal: {:?}", pipeline.status());
        std::thread::sleep(Duration::from_millis(20));
    }
}
