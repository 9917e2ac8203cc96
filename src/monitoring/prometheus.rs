//! Formats a metrics snapshot in the Prometheus text format, version 0.0.4.

use std::fmt::Write;

use crate::monitoring::MetricsSnapshot;
use crate::monitoring::metric_families::{FAMILIES, Kind, MetricFamily};

impl MetricsSnapshot {
    /// Formats the snapshot in the Prometheus text format, for an application that has its own HTTP server. With the
    /// feature `listener`, `Broker::serve_metrics` serves this text. [`MetricsSnapshot`] lists the metrics.
    ///
    /// ```
    /// # let broker = headwater::Broker::in_memory()?;
    /// # broker.topic("orders").create()?;
    /// let page = broker.snapshot()?.to_prometheus();
    /// assert!(page.contains("\nkafka_log_log_logendoffset{topic=\"orders\",partition=\"0\"} 0\n"));
    /// assert!(!page.contains("kafka_consumergroup_lag")); // there is no group
    /// # Ok::<(), headwater::Error>(())
    /// ```
    pub fn to_prometheus(&self) -> String {
        let mut page = String::new();
        for family in FAMILIES {
            write(family, self, &mut page);
        }
        page
    }
}

fn write(family: &MetricFamily, snapshot: &MetricsSnapshot, page: &mut String) {
    let MetricFamily { name, kind, help, .. } = family;
    let mut is_first = true;
    family.each(snapshot, |labels, value| {
        if std::mem::take(&mut is_first) {
            let kind = match kind {
                Kind::Counter => "counter",
                Kind::Gauge => "gauge",
            };
            put(page, format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
        }
        page.push_str(name);
        for (index, (label, value)) in labels.iter().enumerate() {
            put(page, format_args!("{}{label}=\"", if index == 0 { '{' } else { ',' }));
            escape(value, page);
            page.push('"');
        }
        put(page, format_args!("{} {value}\n", if labels.is_empty() { "" } else { "}" }));
    });
}

fn put(page: &mut String, text: std::fmt::Arguments<'_>) {
    page.write_fmt(text).expect("writing to a String cannot fail");
}

/// Appends the Prometheus label value `value` to `page`, escaping backslashes, quotes and newlines. Kafka clients can
/// use any character in a group name.
fn escape(value: &str, page: &mut String) {
    for letter in value.chars() {
        match letter {
            '\\' => page.push_str("\\\\"),
            '"' => page.push_str("\\\""),
            '\n' => page.push_str("\\n"),
            letter => page.push(letter),
        }
    }
}
