//! The size of what the other system retains for a source that is retrying or has failed.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use headwater::connect::{Checkpoint, ConnectorError, Context, Emitter, PipelineState, RetentionProbe, Source};
use headwater::{Alert, Broker};

use crate::support::{LONG, failure, until};

/// A source that reports 56 bytes, and then fails with `error`.
struct Failing {
    error: ConnectorError,
    /// The results of the probe, if there is one.
    sizes: std::cell::Cell<Option<Receiver<u64>>>,
    /// A value whose count of references shows whether the probe still exists.
    token: Arc<()>,
}

impl Failing {
    fn new(error: ConnectorError, sizes: Option<Receiver<u64>>) -> Self {
        Self { error, sizes: sizes.into(), token: Arc::default() }
    }
}

impl Source for Failing {
    fn open(&mut self, context: &Context, _: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        context.set_retained_bytes(56);
        Err(self.error.clone())
    }

    fn poll(&mut self, _: &mut Emitter<'_>, _: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        Ok(None)
    }

    fn retention_probe(&self, _: &str) -> Option<RetentionProbe> {
        let (sizes, token) = (self.sizes.take()?, Arc::clone(&self.token));
        Some(Box::new(move || sizes.recv().ok().filter(|_| Arc::strong_count(&token) > 0)))
    }
}

fn errors() -> [ConnectorError; 2] {
    [ConnectorError::gap("lost"), ConnectorError::Retry { after: Some(10 * LONG), reason: "down".into() }]
}

#[test]
fn source_without_a_probe_shows_no_size_after_an_error() {
    for error in errors() {
        let broker = Broker::in_memory().unwrap();
        let pipeline = broker.source("in", Failing::new(error, None)).start().unwrap();
        until("the error", || pipeline.status().error.is_some());
        assert_eq!(pipeline.status().retained_bytes, None);
    }
}

#[test]
fn probe_measures_during_an_outage_and_raises_the_alert() {
    for error in errors() {
        let (broker, (size, sizes)) = (Broker::in_memory().unwrap(), channel());
        let mut alerts = broker.alerts().unwrap();
        let source = Failing::new(error, Some(sizes));
        let pipeline = broker.source("in", source).alert_on_retained_bytes(100).start().unwrap();
        until("the error", || pipeline.status().error.is_some());
        assert_eq!(pipeline.status().retained_bytes, None);

        size.send(4096).unwrap();
        while !matches!(alerts.recv_timeout(LONG).unwrap().unwrap(), Alert::SourceRetainsData { bytes: 4096, .. }) {}
        assert_eq!(pipeline.status().retained_bytes, Some(4096));
        pipeline.stop(LONG).unwrap();
        assert_eq!(pipeline.status().retained_bytes, None);
    }
}

#[test]
fn blocked_probe_delays_nothing_and_does_not_hold_the_directory() {
    let (dir, (_size, sizes)) = (tempfile::tempdir().unwrap(), channel());
    let broker = Broker::open(dir.path()).unwrap();
    let pipeline = broker.source("in", Failing::new(ConnectorError::fatal("lost"), Some(sizes))).start().unwrap();
    assert!(matches!(pipeline.wait_until_caught_up(LONG), Err(ConnectorError::Fatal(_))));
    pipeline.stop(LONG).unwrap();
    drop((pipeline, broker));
    assert_eq!(Broker::open(dir.path()).unwrap().stored_pipelines().unwrap()[0].state, PipelineState::Failed);
}

#[test]
fn probe_ends_with_its_pipeline_or_its_broker() {
    let ends: [fn(&Broker); 3] = [
        |broker| assert!(broker.forget_pipeline("in").unwrap()),
        |broker| drop(broker.source("in", Failing::new(ConnectorError::fatal("again"), None)).start().unwrap()),
        |broker| broker.clone().close(LONG).unwrap(),
    ];
    for end in ends {
        let broker = Broker::in_memory().unwrap();
        let source = Failing::new(ConnectorError::fatal("lost"), Some(channel().1));
        let token = Arc::clone(&source.token);
        failure(&broker.source("in", source).start().unwrap());
        failure(&broker.source("other", Failing::new(ConnectorError::fatal("lost"), None)).start().unwrap());
        // The test, the source and the probe.
        assert_eq!(Arc::strong_count(&token), 3);
        end(&broker);
        until("the probe to end", || Arc::strong_count(&token) == 1);
    }
}
