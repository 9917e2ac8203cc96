//! What both SQL sinks do with change events. The events are written by hand, and each test runs against both targets.

/// Declares tests that take a [`Rig`], once for SQLite and once for PostgreSQL.
macro_rules! for_both_sinks {
    ($($test:ident),* $(,)?) => {
        mod sqlite {
            $(#[test]
            fn $test() {
                super::$test(&mut crate::routing::rig::Rig::sqlite());
            })*
        }

        mod postgres {
            $(#[test]
            #[ignore = "needs PostgreSQL; run tests/connect/run"]
            fn $test() {
                super::$test(&mut crate::routing::rig::Rig::postgres());
            })*
        }
    };
}

mod rig;
mod names;
mod shapes;
mod completeness;
mod postgres_target;
