//! Tests of Produce that need sockets, a restart or a cluster.
