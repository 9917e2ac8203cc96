//! Tests of consumer groups that need sockets, a restart or a cluster.
