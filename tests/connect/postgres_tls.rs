//! TLS and logins of the PostgreSQL connectors.
