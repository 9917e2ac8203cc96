//! The settings of the HTTP sink.

use std::time::Duration;

use ureq::http::{HeaderName, HeaderValue};

use crate::connect::http::client::IN_FLIGHT_MAX;
use crate::connect::json_record::JsonFormat;
use crate::connect::log_event::LogFields;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::secret::Secret;
use crate::outbound::config::TlsConfig;

/// How an [`HttpSink`](crate::connect::http::HttpSink) puts records into the body of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum HttpBody {
    /// One line of JSON for each record, as `application/x-ndjson`.
    #[default]
    JsonLines,
    /// A JSON array with an element for each record, as `application/json`.
    JsonArray,
    /// One request for each record, with its value as `application/octet-stream`. A tombstone has an empty body.
    Raw,
    /// A request to the `INDEX/_bulk` URL of Elasticsearch or OpenSearch, which creates a document for each record. Its ID
    /// is the record's position and checksum, so a repeat changes nothing. The index can be a data stream.
    /// A 400 for the whole request is retried, because the bulk API reports a bad document in that document's result.
    Elasticsearch,
    /// A bulk request with the record's key as the document's ID. A later record replaces the document, and a tombstone
    /// deletes it. A record is bad unless its key is 1 to 512 bytes of UTF-8.
    ///
    /// With change events, a row's document is its last event, which may be a delete. The pipeline stops before an event that
    /// would make the index wrong: one of a table without a key or with the key columns of another table, an update that
    /// changes the key or lacks a large value, and a truncate of rows that may be indexed. Tables can share key columns if
    /// the key is one UUID, if a transform adds the table to it, or with [`unique_keys`](super::HttpSink::unique_keys).
    ElasticsearchByKey,
}

impl HttpBody {
    pub(super) fn is_bulk(self) -> bool {
        matches!(self, Self::Elasticsearch | Self::ElasticsearchByKey)
    }
    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::JsonLines | Self::Elasticsearch | Self::ElasticsearchByKey => "application/x-ndjson",
            Self::JsonArray => "application/json",
            Self::Raw => "application/octet-stream",
        }
    }
}

/// The value of the `Authorization` header.
#[derive(Clone, Debug)]
pub(super) enum Authorization {
    Bearer(Secret),
    Basic(String, Secret),
}

/// The settings. The URL and all header values are secrets, because any of them may hold a token.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) url: Secret,
    pub(super) body: HttpBody,
    pub(super) has_unique_keys: bool,
    pub(super) format: JsonFormat,
    pub(super) fields: LogFields,
    pub(super) max_in_flight: usize,
    pub(super) headers: Vec<(String, Secret)>,
    pub(super) authorization: Option<Authorization>,
    pub(super) tls: Option<TlsConfig>,
    pub(super) batch_records: usize,
    pub(super) batch_bytes: usize,
    pub(super) batch_wait: Duration,
    pub(super) is_gzip: bool,
    pub(super) timeout: Duration,
    pub(super) bad_record_statuses: Vec<u16>,
}

impl Options {
    pub(super) fn new(url: Secret) -> Self {
        Self {
            url,
            body: HttpBody::default(),
            has_unique_keys: false,
            format: JsonFormat::default(),
            fields: LogFields::default(),
            max_in_flight: 16,
            headers: Vec::new(),
            authorization: None,
            tls: None,
            batch_records: 1000,
            batch_bytes: 1_000_000,
            batch_wait: Duration::ZERO,
            is_gzip: false,
            timeout: Duration::from_secs(30),
            bad_record_statuses: vec![400, 422],
        }
    }

    /// Checks everything but the secrets.
    pub(super) fn validate(&self) -> Result<(), ConnectorError> {
        self.headers.iter().try_for_each(|(name, _)| header_name(name).map(drop))?;
        self.fields.validate(self.format == JsonFormat::Log).map_err(ConnectorError::fatal)?;
        let has_header = self.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("authorization"));
        let problem = if self.batch_records == 0 || self.batch_bytes == 0 || self.timeout.is_zero() {
            "batch_records, batch_bytes and timeout must be greater than zero"
        } else if !(1..=IN_FLIGHT_MAX).contains(&self.max_in_flight) {
            "max_in_flight must be between 1 and 256"
        } else if self.bad_record_statuses.iter().any(|status| !(400..600).contains(status)) {
            "bad_record_statuses must be between 400 and 599"
        } else if self.body == HttpBody::Raw && self.format != JsonFormat::Value {
            "a raw body cannot have the envelope format or log events; choose JSON Lines or a JSON array"
        } else if matches!(&self.authorization, Some(Authorization::Basic(user, _)) if user.contains(':')) {
            "the user name of basic authentication cannot contain a colon"
        } else if self.is_gzip && self.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("content-encoding")) {
            "a Content-Encoding header and compression are both set; remove the header"
        } else if has_header && self.authorization.is_some() {
            "an Authorization header and bearer or basic authentication are both set; remove one"
        } else {
            return Ok(());
        };
        Err(ConnectorError::fatal(problem))
    }
}

pub(super) fn header_name(name: &str) -> Result<HeaderName, ConnectorError> {
    let Ok(parsed) = HeaderName::try_from(name) else {
        // The rest may be a token, as in "Authorization: Bearer …".
        let start = name.split([':', ' ', '=']).next().unwrap_or_default();
        return Err(ConnectorError::fatal(format!("the header name that starts with {start:?} is not valid in HTTP")));
    };
    let is_ours = matches!(parsed.as_str(), "content-length" | "transfer-encoding" | "idempotency-key");
    if is_ours || parsed.as_str().starts_with("headwater-") {
        return Err(ConnectorError::fatal(format!("the sink sets the header {name} itself; remove it")));
    }
    Ok(parsed)
}

pub(super) fn header_value(name: &str, value: &str) -> Result<HeaderValue, ConnectorError> {
    let mut value = HeaderValue::try_from(value).ok().filter(|_| value.is_ascii()).ok_or_else(|| {
        ConnectorError::fatal(format!("the value of the header {name:?} must be printable ASCII without a line break"))
    })?;
    value.set_sensitive(true);
    Ok(value)
}
