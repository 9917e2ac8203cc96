//! The keys of the HTTP sink.

use std::path::PathBuf;

use headwater::connect::http::{HttpBody, HttpSink};
use headwater::connect::{ConnectorError, JsonFormat, Secret, Sink};

use crate::pipeline_file::route::Writes;
use crate::pipeline_file::section::{OrZero, Pairs, Section, Size, Validate, Variable, with};
use crate::pipeline_file::shared::{Url, tls};

impl Validate for HttpSink {
    fn validate(&self) -> Result<(), ConnectorError> {
        self.validate()
    }
}

/// The endings of the names of headers that carry credentials, in lower case.
const SECRET_HEADERS: [&str; 7] = ["authorization", "cookie", "api-key", "apikey", "token", "secret", "password"];

/// The `body` that keeps one document for each key.
const BY_KEY: &str = "elasticsearch-by-key";

pub(super) fn sink(section: &mut Section<'_>) -> Box<dyn Sink> {
    let sink = match (section.get::<Url>("url"), section.secret("url")) {
        (None, Some(url)) => HttpSink::with_secret_url(url),
        (Some(_), Some(url)) => {
            section.refuse("url", "cannot be combined with `url_file` or `url_env`; remove one of them");
            HttpSink::with_secret_url(url)
        }
        (_, None) => HttpSink::new(section.require::<Url>("url").0),
    };
    let sink = section.validated("url", sink);
    let bodies = [
        ("jsonl", HttpBody::JsonLines),
        ("json-array", HttpBody::JsonArray),
        ("raw", HttpBody::Raw),
        ("elasticsearch", HttpBody::Elasticsearch),
        (BY_KEY, HttpBody::ElasticsearchByKey),
    ];
    let sink = with(sink, section.choice("body", &bodies), HttpSink::body);
    let sink = section.apply(sink, "unique_keys", HttpSink::unique_keys);
    let formats = [("value", JsonFormat::Value), ("envelope", JsonFormat::Envelope), ("log", JsonFormat::Log)];
    let sink = with(sink, section.choice("format", &formats), HttpSink::format);
    let sink = section.validated("format", sink);
    let sink = section.apply(sink, "fields", |sink, Pairs::<String>(fields)| {
        fields.into_iter().fold(sink, |sink, (name, value)| sink.field(name, value))
    });
    let sink = section.apply(sink, "max_in_flight", HttpSink::max_in_flight);
    let sink = headers(section, sink);
    let sink = authentication(section, sink);
    let sink = with(sink, tls(section), HttpSink::tls);
    let sink = section.validated("url", sink);
    let sink = section.apply(sink, "batch_records", HttpSink::batch_records);
    let sink = section.apply(sink, "batch_bytes", |sink, size: Size| sink.batch_bytes(size.in_memory()));
    let sink = section.apply(sink, "batch_wait", |sink, OrZero(wait)| sink.batch_wait(wait));
    let sink = with(sink, section.choice("compression", &[("none", false), ("gzip", true)]), HttpSink::gzip);
    let sink = section.validated("compression", sink);
    let sink = section.apply(sink, "timeout", HttpSink::timeout);
    Box::new(section.apply(sink, "bad_record_statuses", |sink, statuses: Vec<u16>| sink.bad_record_statuses(statuses)))
}

fn headers(section: &mut Section<'_>, mut sink: HttpSink) -> HttpSink {
    for (name, value) in section.get("headers").map_or(Vec::new(), |Pairs::<String>(headers)| headers) {
        if SECRET_HEADERS.iter().any(|ending| name.to_ascii_lowercase().ends_with(ending)) {
            let cause = format!("would put a secret in this file; move `{name}` to `headers_file` or `headers_env`");
            section.refuse("headers", cause);
        }
        sink = section.validated("headers", sink.header(name, value));
    }
    let sink = section.apply(sink, "headers_file", |sink, Pairs::<PathBuf>(headers)| {
        headers.into_iter().fold(sink, |sink, (name, path)| sink.secret_header(name, Secret::file(path)))
    });
    section.apply(sink, "headers_env", |sink, Pairs(headers)| {
        headers
            .into_iter()
            .fold(sink, |sink, (name, Variable(variable))| sink.secret_header(name, Secret::env(variable)))
    })
}

fn authentication(section: &mut Section<'_>, sink: HttpSink) -> HttpSink {
    let (token, user, password) = (section.secret("token"), section.get::<String>("user"), section.secret("password"));
    if user.is_none() && password.is_none() {
        return with(sink, token, HttpSink::bearer);
    }
    if token.is_some() {
        section.refuse("user", "cannot be combined with a token; remove one of them");
    }
    let sink = sink.basic_auth(section.require::<String>("user"), section.require_secret("password"));
    section.validated("user", sink)
}

pub(super) fn writes(section: &mut Section<'_>) -> Writes {
    match section.get::<String>("body").as_deref() {
        Some(BY_KEY) => Writes::DocumentsByKey { has_unique_keys: section.get("unique_keys").unwrap_or_default() },
        _ => Writes::Messages,
    }
}
