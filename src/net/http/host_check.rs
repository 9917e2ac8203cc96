//! The names by which a port's pages are asked for.
//!
//! A page elsewhere can have a name of its own lead to this machine (DNS rebinding): then its visitors' browsers take the
//! answers for that page's. They say by which name they ask, and nobody but a port's keeper gives it one of these.

use std::net::IpAddr;

use crate::net::http::{Page, Request};

/// Names of a port that no stranger's page has: addresses, `localhost`, and what the port was given.
#[derive(Debug)]
pub(crate) struct Names {
    advertised: Option<String>,
}

impl Names {
    pub(crate) fn new(advertised: Option<&(String, u16)>) -> Self {
        Self { advertised: advertised.map(|(host, _)| host.clone()) }
    }

    /// Refuses what comes by another name. Who says none is no browser.
    ///
    /// # Errors
    /// What to answer.
    pub(crate) fn check(&self, request: &Request) -> Result<(), Page> {
        if request.header("host").all(|host| self.has(name_of(host))) {
            return Ok(());
        }
        let words = "this page is asked for by an address, or as localhost; its port can be given a name\n";
        Err(Page::failure("421 Misdirected Request", words))
    }

    fn has(&self, name: &str) -> bool {
        let is = |ours: &str| name.eq_ignore_ascii_case(ours);
        name.parse::<IpAddr>().is_ok() || is("localhost") || self.advertised.as_deref().is_some_and(is)
    }
}

/// A host without its port, and an address without its brackets.
fn name_of(host: &str) -> &str {
    match host.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((address, port)) if port.is_empty() || port.starts_with(':') => address,
            _ => host,
        },
        None => host.split_once(':').map_or(host, |(name, _)| name),
    }
}
