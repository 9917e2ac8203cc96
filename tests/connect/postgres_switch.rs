//! A PostgreSQL target that is ready for a switch.
