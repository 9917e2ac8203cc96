//! Protects the web UI against cross-site requests and DNS rebinding.
//!
//! Another site can make a user's browser send requests to this listener, even under that site's own host name. It
//! cannot forge the `Host`, `Origin` and `Sec-Fetch-*` headers that the browser adds, so those are checked.

use crate::net::http::host_check::AllowedHosts;
use crate::net::http::{Request, Response};

/// The cross-site request check of one listener.
#[derive(Debug)]
pub(super) struct OriginCheck {
    /// The allowed `Host` header values. `None` with TLS, where the certificate already prevents DNS rebinding.
    names: Option<AllowedHosts>,
}

impl OriginCheck {
    pub(super) fn new(is_encrypted: bool, advertised: Option<&(String, u16)>) -> Self {
        Self { names: (!is_encrypted).then(|| AllowedHosts::new(advertised)) }
    }

    /// Rejects cross-site requests, and requests whose `Host` header is missing, repeated or not allowed.
    ///
    /// # Errors
    /// The HTTP error response to send.
    pub(super) fn check(&self, request: &Request) -> Result<(), Response> {
        let mut hosts = request.header("host");
        let (Some(host), None) = (hosts.next(), hosts.next()) else {
            return Err(Response::failure("400 Bad Request", "the request must have exactly one Host header\n"));
        };
        self.names.as_ref().map_or(Ok(()), |names| names.check(request))?;
        let is_same = |origin: &str| origin.split_once("://").is_some_and(|(_, theirs)| theirs == host);
        let is_cross_site = |site: &str| !matches!(site, "same-origin" | "none");
        // Allow links from other sites to `/`, which is static and contains no broker data.
        let is_link = request.path == "/" && request.header("sec-fetch-mode").eq(["navigate"]);
        if !request.header("origin").all(is_same) || request.header("sec-fetch-site").any(is_cross_site) && !is_link {
            return Err(Response::failure(
                "403 Forbidden",
                "cross-site requests are not allowed; open the web UI directly\n",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::http;

    fn admits(guard: &OriginCheck, head: &str) -> bool {
        let request = http::read(format!("GET {head}\r\n\r\n").as_bytes()).expect("a request").expect("all of it");
        guard.check(&request).is_ok()
    }

    #[test]
    fn only_allowed_host_headers_are_accepted() {
        let advertised = ("broker.example".to_string(), 80);
        let (plain, named) = (OriginCheck::new(false, None), OriginCheck::new(false, Some(&advertised)));
        let (tls, api) = (OriginCheck::new(true, None), "/api/topics HTTP/1.1\r\nHost:");
        for host in ["127.0.0.1:8080", "localhost", "LOCALHOST:1", "[::1]:8080", "10.0.0.1"] {
            assert!(admits(&plain, &format!("{api} {host}")), "{host}");
        }
        for host in ["evil.example:8080", "127.0.0.1.evil.example", "[::1].evil.example", "localhost.evil", "", "["] {
            assert!(!admits(&plain, &format!("{api} {host}")), "{host}");
        }
        assert!(admits(&named, &format!("{api} broker.example:8080")) && !admits(&named, &format!("{api} other")));
        assert!(admits(&tls, &format!("{api} whoever.has.the.certificate")));
        assert!(!admits(&tls, "/ HTTP/1.1") && !admits(&tls, &format!("{api} a\r\nHost: b")));
    }

    #[test]
    fn cross_site_requests_are_rejected_except_links_to_root() {
        let guard = OriginCheck::new(false, None);
        let ask = |path: &str, more: &str| admits(&guard, &format!("{path} HTTP/1.1\r\nHost: localhost:80\r\n{more}"));
        assert!(ask("/api/topics", "Sec-Fetch-Site: same-origin") && ask("/api/topics", "Sec-Fetch-Site: none"));
        assert!(ask("/api/topics", "Origin: http://localhost:80"));
        for theirs in
            ["Sec-Fetch-Site: cross-site", "Sec-Fetch-Site: same-site", "Origin: null", "Origin: http://localhost"]
        {
            assert!(!ask("/api/topics", theirs), "{theirs}");
        }
        assert!(ask("/", "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: navigate"));
        assert!(!ask("/", "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: no-cors"));
        assert!(!ask("/api/topics", "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: navigate"));
    }
}
