//! `Host` header check against DNS rebinding.
//!
//! A malicious website can point its own domain at this machine, and browsers then let that site read the responses.
//! Such requests carry the site's domain in `Host`, so only names that an outside site cannot control are accepted.

use std::net::IpAddr;

use crate::net::http::{Request, Response};

/// The accepted `Host` names: any IP address, `localhost`, and the listener's advertised host.
#[derive(Debug)]
pub(crate) struct AllowedHosts {
    advertised: Option<String>,
}

impl AllowedHosts {
    pub(crate) fn new(advertised: Option<&(String, u16)>) -> Self {
        Self { advertised: advertised.map(|(host, _)| host.clone()) }
    }

    /// Checks that the request's `Host` header is an IP address, `localhost` or the listener's advertised host. A
    /// request without that header is accepted: DNS rebinding needs a browser, and browsers always send it.
    ///
    /// # Errors
    /// The 421 response to send if the host is not allowed.
    pub(crate) fn check(&self, request: &Request) -> Result<(), Response> {
        if request.header("host").all(|host| self.has(name_of(host))) {
            return Ok(());
        }
        let words = "host not allowed; use an IP address or localhost, or set the listener's advertised host\n";
        Err(Response::failure("421 Misdirected Request", words))
    }

    fn has(&self, name: &str) -> bool {
        let is = |ours: &str| name.eq_ignore_ascii_case(ours);
        name.parse::<IpAddr>().is_ok() || is("localhost") || self.advertised.as_deref().is_some_and(is)
    }
}

/// Strips the port and any IPv6 brackets from a `Host` header value.
fn name_of(host: &str) -> &str {
    match host.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((address, port)) if port.is_empty() || port.starts_with(':') => address,
            _ => host,
        },
        None => host.split_once(':').map_or(host, |(name, _)| name),
    }
}
