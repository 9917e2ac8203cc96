//! Append and read rates of each topic over the last three minutes.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use serde::Serialize;

use crate::common::metrics::PartitionMetrics;
use crate::common::types::TopicName;

/// The interval at which the web UI samples each topic's append and read rates.
pub(super) const STEP: Duration = Duration::from_secs(2);
/// The number of rate samples kept per topic, which covers three minutes.
const MAX_SAMPLES: usize = 90;
/// The number of latest samples that are averaged to get the current rate.
const CURRENT_RATE_SAMPLES: usize = 3;

/// The cumulative record and byte counters of a topic since its partitions were opened.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct TopicCounters {
    pub(super) records_in: u64,
    pub(super) bytes_in: u64,
    pub(super) bytes_out: u64,
}

impl TopicCounters {
    pub(super) fn add(&mut self, metrics: &PartitionMetrics) {
        self.records_in += metrics.records_appended;
        self.bytes_in += metrics.bytes_appended;
        self.bytes_out += metrics.bytes_read;
    }
}

/// A topic's append and read rates per second during one sampling interval, rounded to one decimal place to keep the
/// JSON short.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
struct Rates {
    records_in: f32,
    bytes_in: f32,
    bytes_out: f32,
}

/// The recent append and read rates of each open topic, and of all topics together.
#[derive(Default, Debug)]
pub(super) struct History {
    last: Option<Duration>,
    /// The number of intervals sampled so far, up to the number of samples kept.
    sample_count: usize,
    all: Series,
    topics: HashMap<TopicName, Series>,
}

/// The recent append and read rates of one topic, or of all topics together.
#[derive(Default, Debug)]
struct Series {
    flow: TopicCounters,
    /// The rate samples, oldest first. Leading samples whose rates are all zero are dropped, so an idle topic stores
    /// none.
    rates: VecDeque<Rates>,
}

/// Recent append and read rates, as the web UI's JSON API returns them: oldest sample first, without leading zero
/// samples.
#[derive(Serialize, Default, Debug)]
pub(super) struct RateHistory {
    /// The current number of records appended per second.
    records_in_now: f32,
    bytes_in_now: f32,
    bytes_out_now: f32,
    records_in: Vec<f32>,
    bytes_in: Vec<f32>,
    bytes_out: Vec<f32>,
}

impl History {
    /// Adds one sample per topic from the cumulative counters in `flows`. `now` is the broker's uptime.
    pub(super) fn sample(&mut self, now: Duration, flows: HashMap<TopicName, TopicCounters>) {
        let elapsed = self.last.map(|last| now.saturating_sub(last));
        if elapsed.is_some_and(|elapsed| elapsed.is_zero()) {
            // No time has passed, for example with a manual clock, so no rate can be computed.
            return;
        }
        self.last = Some(now);
        self.sample_count = (self.sample_count + usize::from(elapsed.is_some())).min(MAX_SAMPLES);
        let open: HashSet<&TopicName> = flows.keys().collect();
        self.topics.retain(|name, _| open.contains(name));
        let mut sum = Rates::default();
        for (name, flow) in flows {
            let is_internal = name.is_internal();
            let series = self.topics.entry(name);
            let is_known = matches!(series, std::collections::hash_map::Entry::Occupied(_));
            let series = series.or_default();
            // The first sample of a topic only sets the baseline, because its counters cover an unknown period.
            let rates = elapsed.filter(|_| is_known).map_or_else(Rates::default, |elapsed| series.rates(flow, elapsed));
            series.flow = flow;
            series.push(rates);
            // Like the total of records, this leaves out internal topics, where each new writer skips many offsets.
            sum.records_in += if is_internal { 0.0 } else { rates.records_in };
            sum.bytes_in += rates.bytes_in;
            sum.bytes_out += rates.bytes_out;
        }
        self.all.push(sum);
    }

    /// Returns the number of sampling intervals that the rate history covers.
    pub(super) fn sample_count(&self) -> usize {
        self.sample_count
    }

    pub(super) fn all(&self) -> RateHistory {
        self.all.to_history()
    }

    /// Returns the rates of these topics together.
    pub(super) fn sum<'a>(&self, names: impl Iterator<Item = &'a TopicName>) -> RateHistory {
        let mut sums = [Rates::default(); MAX_SAMPLES];
        for series in names.filter_map(|name| self.topics.get(name)) {
            // All series end with the latest sample.
            for (sum, rates) in sums.iter_mut().rev().zip(series.rates.iter().rev()) {
                sum.records_in += rates.records_in;
                sum.bytes_in += rates.bytes_in;
                sum.bytes_out += rates.bytes_out;
            }
        }
        let mut series = Series::default();
        sums.into_iter().for_each(|sum| series.push(sum));
        series.to_history()
    }

    /// Returns the current append rate and read rate of a topic, in bytes per second.
    pub(super) fn byte_rates(&self, name: &TopicName) -> (u64, u64) {
        // Rates are never negative and fit in a `u64`.
        self.topics
            .get(name)
            .map(Series::to_history)
            .map_or((0, 0), |it| (it.bytes_in_now as u64, it.bytes_out_now as u64))
    }

    pub(super) fn topic(&self, name: &TopicName) -> RateHistory {
        self.topics.get(name).map(Series::to_history).unwrap_or_default()
    }
}

impl Series {
    fn rates(&self, flow: TopicCounters, elapsed: Duration) -> Rates {
        let rate = |now: u64, before: u64| {
            // The counters restart from 0 if the topic was deleted and created again.
            let passed = now.checked_sub(before).unwrap_or(now);
            ((passed as f64 / elapsed.as_secs_f64() * 10.0).round() / 10.0) as f32
        };
        Rates {
            records_in: rate(flow.records_in, self.flow.records_in),
            bytes_in: rate(flow.bytes_in, self.flow.bytes_in),
            bytes_out: rate(flow.bytes_out, self.flow.bytes_out),
        }
    }

    fn push(&mut self, rates: Rates) {
        self.rates.push_back(rates);
        if self.rates.len() > MAX_SAMPLES {
            self.rates.pop_front();
        }
        while self.rates.front().is_some_and(|first| *first == Rates::default()) {
            self.rates.pop_front();
        }
    }

    fn to_history(&self) -> RateHistory {
        let all = |of: fn(&Rates) -> f32| self.rates.iter().map(of).collect::<Vec<_>>();
        let now = |rates: &[f32]| {
            rates.iter().rev().take(CURRENT_RATE_SAMPLES).fold(0.0, |sum, rate| sum + rate)
                / CURRENT_RATE_SAMPLES as f32
        };
        let (records_in, bytes_in, bytes_out) =
            (all(|it| it.records_in), all(|it| it.bytes_in), all(|it| it.bytes_out));
        RateHistory {
            records_in_now: now(&records_in),
            bytes_in_now: now(&bytes_in),
            bytes_out_now: now(&bytes_out),
            records_in,
            bytes_in,
            bytes_out,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flows(records_in: u64) -> HashMap<TopicName, TopicCounters> {
        let name = TopicName::new("t").expect("a name");
        HashMap::from([(name, TopicCounters { records_in, ..TopicCounters::default() })])
    }

    #[test]
    fn sum_has_only_the_named_topics() {
        let names = ["early", "late", "hidden"].map(|name| TopicName::new(name).expect("a name"));
        let mut history = History::default();
        for (second, records) in (0..).zip([[0, 0, 0], [1, 0, 100], [3, 10, 200]]) {
            let counters = records.map(|records_in| TopicCounters { records_in, ..TopicCounters::default() });
            history.sample(Duration::from_secs(second), names.iter().cloned().zip(counters).collect());
        }
        assert_eq!(history.sum(names[..2].iter()).records_in, [1.0, 12.0]);
    }

    #[test]
    fn rate_is_counter_increase_since_last_sample() {
        let (mut history, name) = (History::default(), TopicName::new("t").expect("a name"));
        let mut look = |second: u64, records: u64| {
            history.sample(Duration::from_secs(second), flows(records));
            (history.topic(&name).records_in, history.sample_count())
        };
        assert_eq!(look(0, 1000), (vec![], 0), "the first sample only sets the baseline");
        assert_eq!(look(2, 1000), (vec![], 1));
        assert_eq!(look(4, 1030), (vec![15.0], 2));
        assert_eq!(look(4, 1030), (vec![15.0], 2), "no time has passed");
        assert_eq!(look(8, 2), (vec![15.0, 0.5], 3), "the topic was created again");
        for second in 9..9 + MAX_SAMPLES as u64 {
            look(second, 2);
        }
        assert_eq!(look(200, 2), (vec![], MAX_SAMPLES), "old samples have expired");
    }
}
