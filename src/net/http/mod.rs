//! As much of HTTP/1.1 as a page for monitoring takes: one request, one answer, and the connection is closed. No
//! sockets.

pub(crate) mod host_check;
pub(crate) mod endpoints;

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use httparse::{EMPTY_HEADER, Status};

/// The longest head of a request. Browsers send some hundred bytes, Prometheus fewer.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// More headers than anybody sends.
const HEADERS_MAX: usize = 100;

/// What is asked for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Request {
    /// Without what stands behind a question mark.
    pub(crate) path: String,
    /// What stands there.
    pub(crate) query: String,
    /// Names as they came; values as far as they are text.
    headers: Vec<(String, String)>,
    /// Whether the page itself is wanted, and not only whether it is there.
    has_body: bool,
}

impl Request {
    /// What was said under this name: mostly nothing, or one thing.
    pub(crate) fn header(&self, name: &str) -> impl Iterator<Item = &str> {
        self.headers.iter().filter(move |(its, _)| its.eq_ignore_ascii_case(name)).map(|(_, value)| &**value)
    }

    /// Name and password, as SASL's PLAIN has them, if they were said (RFC 7617).
    pub(crate) fn plain_login(&self) -> Option<Vec<u8>> {
        let (scheme, said) = self.header("authorization").next()?.split_once(' ')?;
        let said = scheme.eq_ignore_ascii_case("basic").then(|| STANDARD.decode(said.trim()))?.ok()?;
        let (name, password) = said.split_at(said.iter().position(|byte| *byte == b':')?);
        Some([b"\0", name, b"\0", &password[1..]].concat())
    }
}

/// What is answered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Page {
    status: &'static str,
    kind: &'static str,
    /// Whole lines.
    headers: Vec<&'static str>,
    body: Cow<'static, [u8]>,
}

impl Page {
    /// Plain text, or a form of it that a program reads.
    pub(crate) fn text(kind: &'static str, body: impl Into<Cow<'static, str>>) -> Self {
        let body = match body.into() {
            Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
            Cow::Owned(text) => Cow::Owned(text.into_bytes()),
        };
        Self { status: "200 OK", kind, headers: Vec::new(), body }
    }

    /// What is no text.
    #[cfg(feature = "dashboard")]
    pub(crate) fn bytes(kind: &'static str, bytes: Vec<u8>) -> Self {
        Self { status: "200 OK", kind, headers: Vec::new(), body: bytes.into() }
    }

    /// Something that is not as it should be, in words for people.
    pub(crate) fn failure(status: &'static str, body: impl Into<Cow<'static, str>>) -> Self {
        Self::text("text/plain; charset=utf-8", body).with_status(status)
    }

    /// The same for those who are to take it for no success.
    pub(crate) fn with_status(self, status: &'static str) -> Self {
        Self { status, ..self }
    }

    /// Says more to the browser: whole lines, each with its end.
    pub(crate) fn with_headers(mut self, headers: &'static str) -> Self {
        self.headers.push(headers);
        self
    }

    /// As it goes over the wire, to whoever has asked like this.
    pub(crate) fn to_bytes(&self, request: Option<&Request>) -> Vec<u8> {
        let Self { status, kind, headers, body } = self;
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

/// Reads a request's head out of what has come; `None` while some of it is missing.
///
/// # Errors
/// What to answer to anything that is no such request.
pub(crate) fn read(come: &[u8]) -> Result<Option<Request>, Page> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(come) {
        Ok(Status::Partial) if come.len() < HEAD_BYTES_MAX => return Ok(None),
        Ok(Status::Complete(length)) if length <= HEAD_BYTES_MAX => {}
        Ok(_) | Err(httparse::Error::TooManyHeaders) => {
            return Err(Page::failure("431 Request Header Fields Too Large", "the request's head is too long\n"));
        }
        Err(error) => return Err(Page::failure("400 Bad Request", format!("this is no HTTP request: {error}\n"))),
    }
    let has_body = match request.method {
        Some("GET") => true,
        Some("HEAD") => false,
        _ => return Err(Page::failure("405 Method Not Allowed", "only GET and HEAD are answered here\n")),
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
    fn a_request_is_read_once_it_is_there() {
        let whole = b"GET /metrics?x=1 HTTP/1.1\r\nHost: a\r\n\r\n";
        for come in 0..whole.len() {
            assert_eq!(read(&whole[..come]), Ok(None), "after {come} bytes");
        }
        let request = read(whole).expect("a request").expect("all of it");
        assert_eq!((&*request.path, &*request.query), ("/metrics", "x=1"));
        assert_eq!(request.header("host").collect::<Vec<_>>(), ["a"]);
        let page = Page::text("text/plain", "a page");
        assert!(
            page.to_bytes(Some(&request))
                .ends_with(b"Content-Length: 6\r\nConnection: close\r\nX-Content-Type-Options: nosniff\r\n\r\na page")
        );

        let head = read(b"HEAD / HTTP/1.0\r\n\r\n").expect("a request");
        assert!(page.to_bytes(head.as_ref()).ends_with(b"\r\n\r\n"));
    }

    #[test]
    fn what_is_no_request_for_a_page_is_told_so() {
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
        fn strange_bytes_do_no_harm(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = read(&bytes);
            let _ = read(&[b"GET / HTTP/1.1\r\n", &bytes[..]].concat());
        }
    }
}
