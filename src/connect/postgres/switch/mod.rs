//! Gives a PostgreSQL target the definitions of the source, so that an application can switch to it.
