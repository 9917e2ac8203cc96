//! A benchmark.

pub(crate) fn run() {}
