//! The one earlier release whose nodes, clients and backup tools work with this one.

pub(crate) const PREVIOUS_RELEASE: &str = "0.1.5";
