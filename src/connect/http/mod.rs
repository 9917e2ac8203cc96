//! A sink that posts records to a URL.
