//! Tests of the async API on tokio runtimes.
