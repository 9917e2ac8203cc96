//! Change capture from PostgreSQL.
