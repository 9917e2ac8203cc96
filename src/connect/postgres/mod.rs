//! PostgreSQL: change capture, and a sink.
