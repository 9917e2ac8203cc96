//! Tests of the checks that Produce applies to batches.
