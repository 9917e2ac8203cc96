//! TLS for the connections of connectors.
