//! Reads PostgreSQL tables for a [`Verifier`](crate::connect::verify::Verifier), as its source or as its target.
//!
//! Values of both sides pass through the JSON of change events. A value's *event text* is that JSON, without the quotes
//! and escapes of a string. Keys are exchanged as event text.

mod column;
mod relation;
mod source;
mod decimal;
mod target;
