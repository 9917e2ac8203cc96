//! A minimal HTTP/1.1 parser and response writer, without I/O. Each connection carries one request and one response.

pub(crate) mod host_check;
pub(crate) mod endpoints;

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use httparse::{EMPTY_HEADER, Status};

/// Maximum size of the request line and headers. Browsers send a few hundred bytes.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum number of request headers.
const HEADERS_MAX: usize = 100;

/// A parsed GET or HEAD request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Request {
    /// The request path, without the query string.
    pub(crate) path: String,
    /// The query string, without the leading `?`.
    pub(crate) query: String,
    /// The request headers as (name, value) pairs. Names keep their case, and values are decoded lossily as UTF-8.
    headers: Vec<(String, String)>,
    /// Whether the response needs a body: true for GET, false for HEAD.
    has_body: bool,
}

impl Request {
    /// Returns the values of all headers called `name`, ignoring case.
    pub(crate) fn header(&self, name: &str) -> impl Iterator<Item = &str> {
        self.headers.iter().filter(move |(its, _)| its.eq_ignore_ascii_case(name)).map(|(_, value)| &**value)
    }

    /// Returns the request's Basic credentials (RFC 7617) as a SASL/PLAIN token, or `None` if they are missing or
    /// malformed.
    pub(crate) fn plain_login(&self) -> Option<Vec<u8>> {
        let (scheme, said) = self.header("authorization").next()?.split_once(' ')?;
        let said = scheme.eq_ignore_ascii_case("basic").then(|| STANDARD.decode(said.trim()))?.ok()?;
        let (name, password) = said.split_at(said.iter().position(|byte| *byte == b':')?);
        Some([b"\0", name, b"\0", &password[1..]].concat())
    }
}

/// An HTTP response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Response {
    status: &'static str,
    content_type: &'static str,
    /// Extra header lines, each ending in CRLF.
    headers: Vec<&'static str>,
    body: Cow<'static, [u8]>,
}

impl Response {
    /// Creates a 200 response with a text body and the content type `kind`.
    pub(crate) fn text(kind: &'static str, body: impl Into<Cow<'static, str>>) -> Self {
        let body = match body.into() {
            Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
            Cow::Owned(text) => Cow::Owned(text.into_bytes()),
        };
        Self { status: "200 OK", content_type: kind, headers: Vec::new(), body }
    }

    /// Creates a 200 response with a binary body and the content type `kind`.
    #[cfg(feature = "dashboard")]
    pub(crate) fn bytes(kind: &'static str, bytes: Vec<u8>) -> Self {
        Self { status: "200 OK", content_type: kind, headers: Vec::new(), body: bytes.into() }
    }

    /// Creates an error response with a plain-text message.
    pub(crate) fn failure(status: &'static str, body: impl Into<Cow<'static, str>>) -> Self {
        Self::text("text/plain; charset=utf-8", body).with_status(status)
    }

    /// Replaces the response's status code and reason phrase.
    pub(crate) fn with_status(self, status: &'static str) -> Self {
        Self { status, ..self }
    }

    /// Adds header lines to the response. Each line must end in CRLF.
    pub(crate) fn with_headers(mut self, headers: &'static str) -> Self {
        self.headers.push(headers);
        self
    }

    /// Serializes the response. Omits the body if `request` is a HEAD request.
    pub(crate) fn to_bytes(&self, request: Option<&Request>) -> Vec<u8> {
        let Self { status, content_type: kind, headers, body } = self;
        let mut answer = format!("HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n", body.len());
        if status.starts_with("405") {
            answer.push_str("Allow: GET, HEAD\r\n");
        }
        answer.extend(headers.iter().copied());
        answer.push_str("Connection: close\r\nX-Content-Type-Options: nosniff\r\n\r\n");
        let mut answer = answer.into_bytes();
        if request.is_none_or(|request| request.has_body) {
            answer.extend_from_slice(body);
        }
        answer
    }
}

/// Parses a request from the bytes received so far. Returns `None` if its headers are incomplete.
///
/// # Errors
/// The error response to send if the request is malformed, too large, or neither GET nor HEAD.
pub(crate) fn read(received: &[u8]) -> Result<Option<Request>, Response> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(received) {
        Ok(Status::Partial) if received.len() < HEAD_BYTES_MAX => return Ok(None),
        Ok(Status::Complete(length)) if length <= HEAD_BYTES_MAX => {}
        Ok(_) | Err(httparse::Error::TooManyHeaders) => {
            return Err(Response::failure(
                "431 Request Header Fields Too Large",
                "the request headers are too large\n",
            ));
        }
        Err(error) => return Err(Response::failure("400 Bad Request", format!("invalid HTTP request: {error}\n"))),
    }
    let has_body = match request.method {
        Some("GET") => true,
        Some("HEAD") => false,
        _ => return Err(Response::failure("405 Method Not Allowed", "only GET and HEAD are supported\n")),
    };
    let target = request.path.unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let text = |header: &httparse::Header<'_>| (header.name.into(), String::from_utf8_lossy(header.value).into());
    let headers = request.headers.iter().map(text).collect();
    Ok(Some(Request { path: path.into(), query: query.into(), headers, has_body }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn refused(request: &[u8]) -> String {
        let page = read(request).expect_err("refused");
        String::from_utf8(page.to_bytes(None)).expect("text")
    }

    #[test]
    fn request_is_parsed_once_complete() {
        let whole = b"GET /metrics?x=1 HTTP/1.1\r\nHost: a\r\n\r\n";
        for come in 0..whole.len() {
            assert_eq!(read(&whole[..come]), Ok(None), "after {come} bytes");
        }
        let request = read(whole).expect("a request").expect("all of it");
        assert_eq!((&*request.path, &*request.query), ("/metrics", "x=1"));
        assert_eq!(request.header("host").collect::<Vec<_>>(), ["a"]);
        let page = Response::text("text/plain", "a page");
        assert!(
            page.to_bytes(Some(&request))
                .ends_with(b"Content-Length: 6\r\nConnection: close\r\nX-Content-Type-Options: nosniff\r\n\r\na page")
        );

        let head = read(b"HEAD / HTTP/1.0\r\n\r\n").expect("a request");
        assert!(page.to_bytes(head.as_ref()).ends_with(b"\r\n\r\n"));
    }

    #[test]
    fn invalid_requests_get_error_responses() {
        assert!(refused(b"POST / HTTP/1.1\r\n\r\n").contains("405 Method Not Allowed\r\n"));
        assert!(refused(b"POST / HTTP/1.1\r\n\r\n").contains("Allow: GET, HEAD\r\n"));
        assert!(refused(b"\x16\x03\x01\x02\0").starts_with("HTTP/1.1 400 "), "TLS");
        let many = [&b"GET / HTTP/1.1\r\n"[..], &b"a: b\r\n".repeat(HEADERS_MAX + 1), b"\r\n"].concat();
        assert!(refused(&many).starts_with("HTTP/1.1 431 "));
        let long = [&b"GET /"[..], &[b'a'; HEAD_BYTES_MAX]].concat();
        assert!(refused(&long).starts_with("HTTP/1.1 431 "));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = read(&bytes);
            let _ = read(&[b"GET / HTTP/1.1\r\n", &bytes[..]].concat());
        }
    }
}
