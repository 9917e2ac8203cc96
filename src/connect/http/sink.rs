//! [`HttpSink`] and its options.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use crate::connect::dial;
use crate::connect::http::client::Patience;
use crate::connect::http::delivery::Delivery;
use crate::connect::http::endpoint::{Endpoint, Url};
use crate::connect::http::options::{Authorization, HttpBody, Options, header_value};
use crate::connect::json_record::JsonFormat;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::secret::Secret;
use crate::connect::runtime::sink::{Sink, SinkRecord};
use crate::outbound::config::{TlsConfig, Verify};

/// A sink that posts records to a URL, at least once and in order within each partition.
///
/// ```
/// use headwater::connect::{Secret, http::HttpSink};
/// use headwater::{Broker, Start};
///
/// fn forward(broker: &Broker) -> Result<(), Box<dyn std::error::Error>> {
///     let sink = HttpSink::new("https://example.com/events").bearer(Secret::env("EVENTS_TOKEN"));
///     broker.sink("events", Start::Earliest, sink).topics(["orders"]).start()?;
///     Ok(())
/// }
/// ```
///
/// # Responses
/// | Response | What the sink does |
/// |---|---|
/// | 2xx | Continues. |
/// | 2xx with `errors` and `items`, from Elasticsearch's bulk API | A record whose error is known to blame its document is a bad record. Repeats the others that have failed. |
/// | 413 | Posts the batch in halves. A single record that is too large is a bad record. |
/// | [400 and 422](Self::bad_record_statuses) | Posts the batch in halves, until it has found the bad records. |
/// | Any other, or none | Repeats the request with backoff, and not before `Retry-After` (at most an hour). |
///
/// Redirects are not followed, and proxy variables are ignored. Messages show only the URL's scheme, host and port.
///
/// # Duplicates
/// A request has records of one partition, and these headers:
///
/// | Header | Value |
/// |---|---|
/// | `Idempotency-Key` | The topic's ID, the partition, and the first and last offset, and the timeline if there is one, joined by `-` |
/// | `Headwater-Topic`, `Headwater-Topic-Id`, `Headwater-Partition` | Where the records are from |
/// | `Headwater-Offsets` | The offset of each record, in order, as inclusive ranges: `3-7,9-9` |
/// | `Headwater-Timeline` | Changes when offsets may be used again, which is at each start of the pipeline, because the broker may have been restored. A repeated record keeps its timeline. It may be absent in bulk requests, and for records from before release 0.1.4 |
///
/// After a failure or a stop, the sink repeats only the request that was not accepted, with the same key. After a crash
/// it repeats everything since its last commit, possibly in other batches. To drop every duplicate, a server keeps the
/// highest offset for each topic ID, partition and timeline. After a reset or a restore, records can arrive again in a
/// new timeline.
#[must_use = "a sink does nothing until a pipeline is started with it"]
pub struct HttpSink {
    options: Options,
    /// The URL and the headers that were given as text, so that `validate` can check them without reading a secret.
    url: Option<String>,
    header_error: Option<ConnectorError>,
    patience: Patience,
    timeline: u64,
    delivery: Option<Delivery>,
}

impl HttpSink {
    /// Creates a sink that posts JSON Lines to `url`. A `user:password@` in it is used for basic authentication.
    pub fn new(url: impl Into<String>) -> Self {
        let url = url.into();
        Self { url: Some(url.clone()), ..Self::with_secret_url(Secret::new(url)) }
    }

    /// Creates a sink whose URL is in a file or variable, for a webhook that has a token in its path.
    pub fn with_secret_url(url: Secret) -> Self {
        Self {
            options: Options::new(url),
            url: None,
            header_error: None,
            patience: Patience::default(),
            timeline: RandomState::new().hash_one(()),
            delivery: None,
        }
    }

    /// Sets how records are put into a request. Default: [`HttpBody::JsonLines`].
    pub fn body(mut self, body: HttpBody) -> Self {
        self.options.body = body;
        self
    }

    /// States that no key is in two tables, so that [`HttpBody::ElasticsearchByKey`] accepts the change events of tables with
    /// the same key columns. Rows that do have the same key then replace each other. Default: `false`.
    pub fn unique_keys(mut self, has_unique_keys: bool) -> Self {
        self.options.has_unique_keys = has_unique_keys;
        self
    }

    /// Sets how a record becomes JSON. Default: [`JsonFormat::Value`].
    pub fn format(mut self, format: JsonFormat) -> Self {
        self.options.format = format;
        self
    }

    /// Adds a constant field, such as `service.name`, to each [log event](JsonFormat::Log). It must not hide another field.
    pub fn field(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.options.fields.0.push((name.into(), value.into()));
        self
    }

    /// Limits the requests in flight, from 1 to 256. A partition has at most one. Default: 16.
    pub fn max_in_flight(mut self, requests: usize) -> Self {
        self.options.max_in_flight = requests;
        self
    }

    /// Adds a header with an ASCII value to every request. It can replace `Content-Type`, `Accept` and `User-Agent`.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let (name, value) = (name.into(), value.into());
        self.header_error = self.header_error.or(header_value(&name, &value).err());
        self.secret_header(name, Secret::new(value))
    }

    /// Adds a header whose value is a secret, such as an API key. Secrets are read again after each failure.
    pub fn secret_header(mut self, name: impl Into<String>, value: Secret) -> Self {
        self.options.headers.push((name.into(), value));
        self
    }

    /// Authenticates with `Authorization: Bearer`.
    pub fn bearer(mut self, token: Secret) -> Self {
        self.options.authorization = Some(Authorization::Bearer(token));
        self
    }

    /// Authenticates with `Authorization: Basic`.
    pub fn basic_auth(mut self, user: impl Into<String>, password: Secret) -> Self {
        self.options.authorization = Some(Authorization::Basic(user.into(), password));
        self
    }

    /// Sets the certificates for an `https` URL. Default: the system's authorities, and no client certificate.
    pub fn tls(mut self, tls: TlsConfig) -> Self {
        self.options.tls = Some(tls);
        self
    }

    /// Limits the records in a request. Default: 1,000. Minimum: 1.
    pub fn batch_records(mut self, records: usize) -> Self {
        self.options.batch_records = records;
        self
    }

    /// Sets how long records wait until a partition has [enough](Self::batch_records) of them. Default: not at all.
    pub fn batch_wait(mut self, wait: Duration) -> Self {
        self.options.batch_wait = wait;
        self
    }

    /// Sets whether bodies are compressed, with `Content-Encoding: gzip`. Default: `false`.
    pub fn gzip(mut self, is_gzip: bool) -> Self {
        self.options.is_gzip = is_gzip;
        self
    }

    /// Limits the size of a body before compression. A larger record is posted alone. Default: 1,000,000 bytes. Minimum: 1.
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.options.batch_bytes = bytes;
        self
    }

    /// Limits the time of a request, from connecting to the end of the response. Default: 30 seconds. It must not be zero.
    /// After a timeout, the limit doubles for the next attempt, up to three times.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Sets the statuses with which the server refuses a request because of a record in it. The server must then have
    /// kept none of the request's records. Default: 400 and 422.
    pub fn bad_record_statuses(mut self, statuses: impl IntoIterator<Item = u16>) -> Self {
        self.options.bad_record_statuses = statuses.into_iter().collect();
        self
    }

    /// Checks the options, without I/O and without reading a secret.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] with the first option that is wrong.
    pub fn validate(&self) -> Result<(), ConnectorError> {
        self.options.validate()?;
        self.url.as_ref().map(|url| Url::parse(url, &self.options)).transpose()?;
        self.header_error.clone().map_or(Ok(()), Err)
    }

    fn delivery(&mut self) -> Result<&mut Delivery, ConnectorError> {
        self.delivery.as_mut().ok_or_else(|| ConnectorError::fatal("the HTTP sink is not open"))
    }
}

impl Sink for HttpSink {
    fn connector(&self) -> &'static str {
        "http"
    }

    fn open(&mut self, context: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError> {
        self.delivery = Some(Delivery::open(&self.options, &self.patience, self.timeline, context)?);
        Ok(None)
    }

    fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        self.delivery()?.write(records)
    }

    fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        self.delivery()?.commit(next)
    }

    fn fill_wait(&self) -> Option<(u64, Duration)> {
        let Options { batch_records, batch_wait, body, .. } = self.options;
        (!batch_wait.is_zero() && body != HttpBody::Raw).then_some((batch_records as u64, batch_wait))
    }

    fn close(&mut self) {
        // If this fails, requests are repeated, which at-least-once delivery allows.
        let _ = self.delivery.take().map(|mut delivery| delivery.save());
    }

    /// Reads the secrets, connects, and verifies the server's certificate. It sends no request, so it cannot tell
    /// whether the server accepts the path and the credentials.
    fn check(&mut self, _: &str) -> Result<(), ConnectorError> {
        let Endpoint { url, tls, .. } = Endpoint::new(&self.options)?;
        let client = tls.map(|tls| dial::tls_client(&tls, Verify::Full)).transpose()?;
        let address = format!("{}:{}", url.host, url.port);
        let tcp = dial::connect(&url.host, url.port, self.options.timeout)
            .map_err(|error| ConnectorError::retry(error.to_string().replace(&address, &url.origin())))?;
        client.map_or(Ok(()), |client| dial::secure(&client, &url.host, tcp).map(drop))
    }
}

impl fmt::Debug for HttpSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = self.url.as_ref().and_then(|url| Url::parse(url, &self.options).ok());
        let origin = url.map(|url| url.origin());
        f.debug_struct("HttpSink").field("origin", &origin).field("options", &self.options).finish_non_exhaustive()
    }
}
