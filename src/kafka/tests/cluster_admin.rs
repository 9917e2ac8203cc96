//! Tests of metadata, leader epochs and the APIs that describe replicas.
