//! Tests of share groups.
