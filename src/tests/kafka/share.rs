//! Tests of share groups that need sockets, a restart or a cluster.
