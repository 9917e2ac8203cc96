//! Tests of settings that need sockets, a restart or a cluster.
