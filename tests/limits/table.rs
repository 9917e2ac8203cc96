//! The table of settings: a row names a setting, uses it, and says what to expect at zero and at large values.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::Result;

use crate::process::{Case, run_each};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Level {
    Zero,
    /// A value that fits in Kafka's signed integers, but overflows when something is added to it.
    Huge,
    Max,
}

/// The type of a setting.
pub(crate) trait Value: Copy + Debug {
    fn at(level: Level) -> Self;
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn at(level: Level) -> Self {
                [0, Self::MAX / 2 - 1, Self::MAX][level as usize]
            }
        }
    )*};
}
integers!(u8, u16, u32, u64, usize, i8, i32);

impl Value for Duration {
    fn at(level: Level) -> Self {
        [Self::ZERO, Self::from_millis(u64::at(Level::Huge)), Self::MAX][level as usize]
    }
}

impl Value for Level {
    fn at(level: Level) -> Self {
        level
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Expect {
    Works,
    /// An error whose message contains this text.
    Fails(&'static str),
    /// Either of the above, because a timeout of zero races with the work.
    MayFail(&'static str),
}

pub(crate) struct Row {
    settings: &'static str,
    at_zero: Expect,
    when_large: Expect,
    run: Box<dyn Fn(Level) -> Result<()>>,
}

/// Creates a row. `settings` lists the methods or fields that it covers, each as `Type::name`.
pub(crate) fn row<T: Value>(
    settings: &'static str,
    at_zero: Expect,
    when_large: Expect,
    run: impl Fn(T) -> Result<()> + 'static,
) -> Row {
    Row { settings, at_zero, when_large, run: Box::new(move |level| run(T::at(level))) }
}

/// Runs each row at each level.
pub(crate) fn check(rows: &[Row]) {
    let levels = [Level::Zero, Level::Huge, Level::Max];
    run_each(&rows.iter().flat_map(|row| levels.map(|level| case(row, level))).collect::<Vec<_>>());
}

fn case(row: &Row, level: Level) -> Case<'_> {
    let expected = if level == Level::Zero { row.at_zero } else { row.when_large };
    let run = move || match ((row.run)(level), expected) {
        (Ok(()), Expect::Works | Expect::MayFail(_)) => {}
        (Err(error), Expect::Fails(text) | Expect::MayFail(text)) if error.to_string().contains(text) => {}
        (outcome, _) => panic!("expected {expected:?}, but got {:?}", outcome.map_err(|error| error.to_string())),
    };
    (format!("{} at {level:?}", row.settings), Box::new(run))
}
