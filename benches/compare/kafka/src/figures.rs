//! Measurements over several rounds, and their units.

use crate::digits::three_digits;

/// The median, minimum and maximum of one measurement over all rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    pub(crate) fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        Some(Self { median: *values.get(values.len() / 2)?, min: *values.first()?, max: *values.last()? })
    }
}

/// The unit of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    BytesPerSecond,
    PerSecond,
    Seconds,
    Bytes,
}

impl Unit {
    /// Returns the factor by which `own` is better than `peer`. Above 1, `own` is better.
    pub(crate) fn ratio(self, own: f64, peer: f64) -> f64 {
        match self {
            Unit::BytesPerSecond | Unit::PerSecond => own / peer,
            Unit::Seconds | Unit::Bytes => peer / own,
        }
    }

    pub(crate) fn show(self, value: f64) -> String {
        let scales: &[(f64, &str)] = match self {
            Unit::BytesPerSecond => &[(1e9, " GB/s"), (1e6, " MB/s"), (0.0, " kB/s")],
            Unit::PerSecond => &[(1e6, " M"), (1e3, " k"), (0.0, "")],
            Unit::Seconds => &[(1.0, " s"), (1e-3, " ms"), (0.0, " µs")],
            Unit::Bytes => &[(1e9, " GB"), (1e6, " MB"), (0.0, " kB")],
        };
        let smallest = match self {
            Unit::BytesPerSecond | Unit::Bytes => 1e3,
            Unit::PerSecond => 1.0,
            Unit::Seconds => 1e-6,
        };
        let (scale, name) = scales.iter().find(|(scale, _)| value >= *scale).copied().unwrap_or((0.0, ""));
        format!("{}{name}", three_digits(value / if scale == 0.0 { smallest } else { scale }))
    }
}

#[cfg(test)]
mod tests {
    use super::{Spread, Unit};

    #[test]
    fn figures_have_three_digits_and_a_unit() {
        assert_eq!(Unit::BytesPerSecond.show(512_300_000.0), "512 MB/s");
        assert_eq!(Unit::Seconds.show(0.000_021_4), "21.4 µs");
        assert_eq!(Unit::PerSecond.show(950.0), "950");
        assert_eq!(Unit::Bytes.show(12_000.0), "12.0 kB");
    }

    #[test]
    fn ratio_above_one_means_better_for_every_unit() {
        assert_eq!(Unit::BytesPerSecond.ratio(8.0, 2.0), 4.0);
        assert_eq!(Unit::Seconds.ratio(2.0, 8.0), 4.0);
    }

    #[test]
    fn spread_of_no_values_is_none() {
        assert!(Spread::of(Vec::new()).is_none());
    }
}
