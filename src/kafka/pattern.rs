//! The regular expressions that clients send.
