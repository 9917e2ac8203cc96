//! Deliberate bugs for mutation testing. `.ci/seeded-bugs` enables one at a time and checks that a test fails.
//!
//! The bugs are compiled in with `--cfg seeded_bugs` and selected by name at run time, so one build contains them all.

/// Evaluates to whether the named bug is enabled. Without `--cfg seeded_bugs`, this is the constant `false`.
macro_rules! seeded_bug {
    ($name:literal) => {
        cfg!(seeded_bugs) && $crate::common::seeded_bugs::is_on($name)
    };
}

/// Returns whether the environment variable `HEADWATER_SEEDED_BUG` names this bug.
pub(crate) fn is_on(name: &str) -> bool {
    static NAMED: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    NAMED.get_or_init(|| std::env::var("HEADWATER_SEEDED_BUG").ok()).as_deref() == Some(name)
}
