//! Bugs that are known and planted, to show that the tests would find them: `.ci/seeded-bugs` switches on one at a time.
//!
//! They are built in with `--cfg seeded_bugs` and chosen by name, so that one build holds them all.

/// Whether the bug of this name is switched on. False, and nothing at run time, where none is built in.
macro_rules! seeded_bug {
    ($name:literal) => {
        cfg!(seeded_bugs) && $crate::common::seeded_bugs::is_on($name)
    };
}

/// Whether the environment names this bug.
pub(crate) fn is_on(name: &str) -> bool {
    static NAMED: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    NAMED.get_or_init(|| std::env::var("HEADWATER_SEEDED_BUG").ok()).as_deref() == Some(name)
}
