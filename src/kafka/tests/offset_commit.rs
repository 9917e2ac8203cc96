//! Tests of committed offsets.
