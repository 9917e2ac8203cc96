//! A record as a line of JSON.
