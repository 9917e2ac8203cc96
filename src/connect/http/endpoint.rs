//! The URL and the headers of the HTTP sink's requests, and messages that show none of their secrets.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use ureq::http::header::{AUTHORIZATION, CONTENT_TYPE};
use ureq::http::{HeaderMap, HeaderValue, StatusCode, Uri};

use crate::connect::http::options::{Authorization, Options, header_name, header_value};
use crate::connect::runtime::error::ConnectorError;
use crate::outbound::config::TlsConfig;

/// How many characters of a response's body a message quotes.
const EXCERPT_CHARS: usize = 300;

/// A parsed URL.
pub(super) struct Url {
    /// The URL without its credentials.
    pub(super) uri: Uri,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) is_https: bool,
    /// `user:password`, decoded.
    credentials: Option<Vec<u8>>,
}

impl Url {
    pub(super) fn parse(url: &str, options: &Options) -> Result<Self, ConnectorError> {
        let invalid = |why| ConnectorError::fatal(format!("the URL is not valid: {why}"));
        let (scheme, rest) = url.trim().split_once("://").unwrap_or_default();
        let is_https = scheme.eq_ignore_ascii_case("https");
        if !is_https && !scheme.eq_ignore_ascii_case("http") {
            return Err(invalid("it must start with http:// or https://"));
        }
        if !is_https && options.tls.is_some() {
            return Err(invalid("TLS is configured, so it must start with https://"));
        }
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let slash = if path.starts_with('/') { "" } else { "/" };
        let uri = Uri::try_from(format!("{}://{address}{slash}{path}", scheme.to_ascii_lowercase()))
            .map_err(|_| invalid("it needs a host, and percent-encoding for spaces and other special characters"))?;
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(|| invalid("it has no host"))?.to_owned();
        // `Uri` accepts a port that is not a number, and `ureq` would then use the default port.
        let port = match uri.port_u16() {
            None if address == host => [80, 443][usize::from(is_https)],
            Some(port @ 1..) => port,
            _ => return Err(invalid("its port is not from 1 to 65535, or a password lacks percent-encoding")),
        };
        let colon = if user.contains(':') { "" } else { ":" };
        let credentials = (!user.is_empty()).then(|| percent_decode_str(user).chain(colon.bytes()).collect());
        Ok(Self { uri, host, port, is_https, credentials })
    }

    /// Returns the part of the URL that a message may show.
    pub(super) fn origin(&self) -> String {
        // If a password has a slash without percent-encoding, its start is taken for the host and the port.
        if self.uri.path_and_query().is_some_and(|path| path.as_str().contains('@')) {
            return "the server".into();
        }
        format!("{}://{}:{}", self.uri.scheme_str().unwrap_or_default(), self.host, self.port)
    }
}

/// What all requests have in common.
pub(super) struct Endpoint {
    pub(super) url: Url,
    pub(super) headers: HeaderMap,
    pub(super) tls: Option<TlsConfig>,
    /// The words of the path, the query and the headers.
    secret_words: Vec<String>,
}

impl Endpoint {
    /// Reads the secrets.
    pub(super) fn new(options: &Options) -> Result<Self, ConnectorError> {
        options.validate()?;
        let url = Url::parse(&options.url.reveal()?, options)?;
        let path = url.uri.path_and_query().map_or("", |path| path.as_str());
        let mut secrets = vec![path.to_owned(), percent_decode_str(path).decode_utf8_lossy().into_owned()];
        if options.body.is_bulk() {
            // Errors name the index and the ingest pipeline. Some services use a token as the index, which is no short word.
            let is_name = |word: &str| word.len() < 16 && word.bytes().all(|byte| byte.is_ascii_lowercase());
            let index = url.uri.path().split('/');
            let pipeline = url.uri.query().unwrap_or_default().split('&').filter(|it| it.starts_with("pipeline="));
            for names in index.chain(pipeline).filter(|part| part.split(is_separator).all(is_name)) {
                secrets.iter_mut().for_each(|secret| *secret = secret.replacen(names, "", 1));
            }
        }
        let mut headers = HeaderMap::new();
        for (name, value) in &options.headers {
            let value = value.reveal()?;
            headers.append(header_name(name)?, header_value(name, &value)?);
            secrets.extend(Some(value).filter(|_| !name.eq_ignore_ascii_case("content-type")));
        }

        let mut basic = |credentials: &[u8]| {
            secrets.push(String::from_utf8_lossy(credentials).into_owned());
            ("Basic", STANDARD.encode(credentials))
        };
        let authorization = match &options.authorization {
            Some(Authorization::Bearer(token)) => Some(("Bearer", token.reveal()?)),
            Some(Authorization::Basic(user, password)) => {
                Some(basic(format!("{user}:{}", password.reveal()?).as_bytes()))
            }
            None => url.credentials.as_deref().map(basic),
        };
        if let Some((scheme, token)) = authorization {
            headers.entry(AUTHORIZATION).or_insert(header_value("Authorization", &format!("{scheme} {token}"))?);
            secrets.push(token);
        }
        headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(options.body.content_type()));

        let words = secrets.iter().flat_map(|secret| secret.split(is_separator)).filter(|word| !word.is_empty());
        let tls = url.is_https.then(|| options.tls.clone().unwrap_or_default());
        Ok(Self { secret_words: words.map(String::from).collect(), url, headers, tls })
    }

    /// Describes a refusal, with the start of the server's explanation.
    ///
    /// Servers often quote the request, as in "Cannot POST /hooks/TOKEN". They escape its punctuation in many ways, so
    /// secrets are hidden word by word.
    pub(super) fn describe(&self, status: StatusCode, body: &[u8]) -> String {
        let body = String::from_utf8_lossy(body);
        let mut excerpt = String::new();
        for piece in body.split_inclusive(is_separator) {
            if excerpt.len() > EXCERPT_CHARS {
                break;
            }
            let word = piece.trim_end_matches(is_separator);
            let is_secret = |secret: &String| word == secret || (secret.len() >= 4 && word.contains(secret));
            excerpt += if self.secret_words.iter().any(is_secret) { "***" } else { word };
            excerpt += &piece[word.len()..].replace(char::is_control, " ");
        }
        let excerpt: String = excerpt.trim().chars().take(EXCERPT_CHARS).collect();
        let detail: Cow<'_, str> = match status.as_u16() {
            300..400 => "; redirects are not followed, so set the URL to the final one".into(),
            _ if excerpt.is_empty() => "".into(),
            _ => format!(" ({excerpt})").into(),
        };
        let advice = if matches!(status.as_u16(), 401 | 403) { "; check the sink's credentials" } else { "" };
        format!("{} answered {status}{detail}{advice}", self.url.origin())
    }
}

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric()
}
