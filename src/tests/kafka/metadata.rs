//! Tests of metadata, leader epochs and replica administration that need sockets, a restart or a cluster.
