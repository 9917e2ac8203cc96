//! Rounds with any number of sides, and the Markdown tables that show their results.

/// Measures each side once per round, and returns the results by side. The order is reversed in every other round.
pub(crate) fn alternate<S: Copy, T>(rounds: usize, sides: &[S], mut measure: impl FnMut(S) -> T) -> Vec<Vec<T>> {
    let mut results: Vec<Vec<T>> = sides.iter().map(|_| Vec::new()).collect();
    for round in 0..rounds {
        for turn in 0..sides.len() {
            let side = if round.is_multiple_of(2) { turn } else { sides.len() - 1 - turn };
            results[side].push(measure(sides[side]));
        }
    }
    results
}

/// The median and the range of one figure per round.
#[derive(Clone, Copy)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    low: f64,
    high: f64,
}

impl Spread {
    pub(crate) fn of(figures: impl IntoIterator<Item = f64>) -> Self {
        let mut figures: Vec<f64> = figures.into_iter().collect();
        figures.sort_by(f64::total_cmp);
        let last = figures.len() - 1;
        Self {
            median: f64::midpoint(figures[last / 2], figures[last.div_ceil(2)]),
            low: figures[0],
            high: figures[last],
        }
    }

    /// Divides the figure of one side by that of another, round by round.
    pub(crate) fn of_ratios<T>(dividends: &[T], divisors: &[T], figure: impl Fn(&T) -> f64) -> Self {
        Self::of(dividends.iter().zip(divisors).map(|(dividend, divisor)| figure(dividend) / figure(divisor)))
    }

    pub(crate) fn cell(self, decimals: usize) -> String {
        let Self { median, low, high } = self;
        format!("{median:.decimals$} ({low:.decimals$}–{high:.decimals$})")
    }
}

/// The goal for the median of a ratio.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    None,
    AtLeast(f64),
    AtMost(f64),
}

impl Target {
    pub(crate) fn cell(self, ratio: Spread) -> String {
        let verdict = |is_met| if is_met { "met" } else { "**missed**" };
        match self {
            Self::None => String::new(),
            Self::AtLeast(goal) => format!("at least {goal}, {}", verdict(ratio.median >= goal)),
            Self::AtMost(goal) => format!("at most {goal}, {}", verdict(ratio.median <= goal)),
        }
    }
}

/// Prints the head of a table. The first column holds names, and the others hold figures.
pub(crate) fn print_head(first: &str, others: &[&str]) {
    println!("| {first} | {} |\n|---|{}", others.join(" | "), "--:|".repeat(others.len()));
}

pub(crate) fn print_row(name: &str, cells: &[String]) {
    println!("| {name} | {} |", cells.join(" | "));
}
