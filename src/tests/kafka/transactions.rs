//! Tests of transactions that need sockets, a restart or a cluster.
