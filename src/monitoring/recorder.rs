//! Exports a metrics snapshot to the process's recorder of the `metrics` crate.

use ::metrics::{Key, Label, Level, Metadata, with_recorder};

use crate::monitoring::MetricsSnapshot;
use crate::monitoring::metric_families::{FAMILIES, Kind};

static METADATA: Metadata<'static> = Metadata::new("headwater", Level::INFO, None);

/// Reports every metric in `snapshot` to the `metrics` crate's recorder. Does nothing if the application has installed
/// no recorder.
pub(super) fn record(snapshot: &MetricsSnapshot) {
    with_recorder(|recorder| {
        for family in FAMILIES {
            match family.kind {
                Kind::Counter => recorder.describe_counter(family.name.into(), None, family.help.into()),
                Kind::Gauge => recorder.describe_gauge(family.name.into(), None, family.help.into()),
            }
            family.each(snapshot, |labels, value| {
                let labels: Vec<_> = labels.iter().map(|(name, value)| Label::new(*name, value.to_string())).collect();
                let key = Key::from_parts(family.name, labels);
                match family.kind {
                    // Counters of the `metrics` crate are integers.
                    Kind::Counter => recorder.register_counter(&key, &METADATA).absolute(value as u64),
                    Kind::Gauge => recorder.register_gauge(&key, &METADATA).set(value),
                }
            });
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ::metrics::{Counter, CounterFn, Gauge, GaugeFn, Histogram, KeyName, Recorder, SharedString, Unit};

    use super::*;
    use crate::broker::Broker;
    use crate::common::record::Record;
    use crate::common::sorted::SortedMap;
    use crate::platform::sync::plain::Mutex;

    /// Test recorder that stores the latest value of each metric.
    #[derive(Default)]
    struct TestRecorder(Arc<Mutex<SortedMap<String, f64>>>);

    struct One(String, Arc<Mutex<SortedMap<String, f64>>>);

    impl CounterFn for One {
        fn increment(&self, _: u64) {
            unreachable!("counters are set to absolute values");
        }

        fn absolute(&self, value: u64) {
            self.1.lock().insert(self.0.clone(), value as f64);
        }
    }

    impl GaugeFn for One {
        fn increment(&self, _: f64) {
            unreachable!("gauges are set to absolute values");
        }

        fn decrement(&self, _: f64) {
            unreachable!("gauges are set to absolute values");
        }

        fn set(&self, value: f64) {
            self.1.lock().insert(self.0.clone(), value);
        }
    }

    impl Recorder for TestRecorder {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            Counter::from_arc(Arc::new(One(key.to_string(), Arc::clone(&self.0))))
        }

        fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::from_arc(Arc::new(One(key.to_string(), Arc::clone(&self.0))))
        }

        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }

    #[test]
    fn recorder_is_updated_immediately_and_at_each_housekeeping_pass() {
        let broker = Broker::in_memory().expect("a broker");
        let topic = broker.topic("orders").create().expect("a topic");
        let mut producer = topic.producer().expect("a producer");
        let heard = TestRecorder::default();
        let records = || {
            let figures = heard.0.lock();
            let is_meant = |key: &&String| key.contains("messagesin") && key.contains("orders");
            figures.keys().find(is_meant).map(|key| figures[key])
        };
        producer.produce(Record::new("v")).expect("sent");
        ::metrics::with_local_recorder(&heard, || broker.record_metrics()).expect("recorded");
        assert_eq!(records(), Some(1.0));
        producer.produce(Record::new("v")).expect("sent");
        ::metrics::with_local_recorder(&heard, || broker.housekeep()).expect("kept");
        assert_eq!(records(), Some(2.0));
    }
}
