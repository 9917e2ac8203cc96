//! Makes requests of records, and acts on the responses.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use ureq::http::header::{DATE, RETRY_AFTER};
use ureq::http::{HeaderMap, Request, Response, StatusCode};

use crate::common::types::Offset;
use crate::connect::context::Context;
use crate::connect::error::ConnectorError;
use crate::connect::http::client::HttpClient;
use crate::connect::http::endpoint::Endpoint;
use crate::connect::http::options::{HttpBody, Options};
use crate::connect::http::progress::Progress;
use crate::connect::position::SinkOffset;
use crate::connect::sink::SinkRecord;

/// The most runs of consecutive offsets in a request. It keeps their header well below the 8 KiB that servers accept.
const RUNS_MAX: usize = 100;

/// A record, and its place in the buffer of encoded records.
struct Encoded<'a> {
    record: &'a SinkRecord<'a>,
    /// Its bytes, followed in JSON by a line end or a comma.
    bytes: Range<usize>,
}

/// An open HTTP sink.
pub(super) struct Delivery {
    options: Options,
    endpoint: Endpoint,
    client: HttpClient,
    context: Context,
    progress: Progress,
    /// The progress that the broker stores.
    saved: Vec<u8>,
    has_written: bool,
    /// The present limit of a body. A 413 halves it, and it then grows back slowly.
    batch_bytes: usize,
}

impl Delivery {
    pub(super) fn open(options: &Options, context: &Context) -> Result<Self, ConnectorError> {
        let (endpoint, saved) = (Endpoint::new(options)?, context.saved_state());
        Ok(Self {
            client: HttpClient::new(endpoint.tls.as_ref(), options.timeout, Some(context))?,
            endpoint,
            options: options.clone(),
            context: context.clone(),
            progress: Progress::decode(&saved),
            saved,
            has_written: false,
            batch_bytes: options.batch_bytes,
        })
    }

    pub(super) fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        self.has_written = true;
        let (mut buffer, mut encoded) = (Vec::new(), Vec::new());
        for partition in records.chunk_by(|a, b| (a.topic_id(), a.partition()) == (b.topic_id(), b.partition())) {
            buffer.clear();
            encoded.clear();
            let next = self.progress.of(&partition[0]).next;
            for record in partition.iter().filter(|record| record.offset() >= next) {
                let start = buffer.len();
                match self.encode(record, &mut buffer) {
                    Ok(()) => encoded.push(Encoded { record, bytes: start..buffer.len() }),
                    Err(reason) => self.context.reject(&record.position(), reason)?,
                }
            }
            let mut rest = &encoded[..];
            while !rest.is_empty() {
                let batch;
                (batch, rest) = rest.split_at(self.batch_len(rest));
                self.deliver(batch, &buffer)?;
            }
        }
        Ok(())
    }

    /// Forgets the progress that the runtime is about to store as offsets.
    pub(super) fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        // A commit before the first write follows a reset, after which everything is posted again.
        next.iter().for_each(|next| self.progress.forget(next, !self.has_written));
        if self.saved.is_empty() { Ok(()) } else { self.save() }
    }

    pub(super) fn save(&mut self) -> Result<(), ConnectorError> {
        let progress = self.progress.encode();
        if progress != self.saved {
            self.context.save_state(&progress)?;
            self.saved = progress;
        }
        Ok(())
    }

    fn encode(&self, record: &SinkRecord<'_>, buffer: &mut Vec<u8>) -> Result<(), String> {
        if self.options.body == HttpBody::Raw {
            buffer.extend_from_slice(record.value().unwrap_or_default());
        } else {
            self.options.format.write(record, buffer)?;
            buffer.push(if self.options.body == HttpBody::JsonArray { b',' } else { b'\n' });
        }
        Ok(())
    }

    /// Returns how many of `records` go into the next request: at least one.
    fn batch_len(&mut self, records: &[Encoded<'_>]) -> usize {
        let limit = if self.options.body == HttpBody::Raw { 1 } else { self.options.batch_records };
        let start = records[0].bytes.start;
        let bracket = usize::from(self.options.body == HttpBody::JsonArray);
        let last_attempted = self.progress.of(records[0].record).last_attempted;
        let mut runs = 1;
        let fits = |pair: &&[Encoded<'_>]| {
            let (previous, offset) = (pair[0].record.offset(), pair[1].record.offset());
            runs += usize::from(offset != previous + 1);
            let bytes = pair[1].bytes.end - start + bracket;
            runs <= RUNS_MAX && bytes <= self.batch_bytes && Some(previous) != last_attempted
        };
        1 + records.windows(2).take(limit - 1).take_while(fits).count()
    }

    /// Posts a batch. If the server refuses its content or size, posts its halves, down to the record that is at fault.
    fn deliver(&mut self, batch: &[Encoded<'_>], buffer: &[u8]) -> Result<(), ConnectorError> {
        if self.context.is_stopping() {
            return Err(ConnectorError::retry("the pipeline is stopping"));
        }
        let (first, last) = (&batch[0], &batch[batch.len() - 1]);
        let bytes = &buffer[first.bytes.start..last.bytes.end];
        self.progress.of(last.record).last_attempted = Some(last.record.offset());
        let response = self.post(batch, bytes)?;

        let status = response.status();
        let is_too_large = status == StatusCode::PAYLOAD_TOO_LARGE;
        let after = retry_after(response.headers(), &self.context);
        // With `Retry-After`, a 413 is temporary (RFC 9110, section 15.5.14), so it cannot be the fault of one record.
        let is_refused = self.options.bad_record_statuses.contains(&status.as_u16())
            || (is_too_large && (after.is_none() || batch.len() > 1));
        if status.is_success() {
            // This resets the backoff, which would otherwise grow with each 429 of a long write.
            self.context.control.progressed(0, 0);
            self.batch_bytes = self.batch_bytes.saturating_add(self.batch_bytes / 64 + 1).min(self.options.batch_bytes);
        } else if !is_refused {
            return Err(ConnectorError::Retry { after, reason: self.endpoint.describe(&response) });
        } else if batch.len() == 1 {
            self.context.reject(&last.record.position(), self.endpoint.describe(&response))?;
        } else {
            if is_too_large {
                self.batch_bytes = self.batch_bytes.min(bytes.len() / 2);
            }
            let (left, right) = batch.split_at(batch.len() / 2);
            self.deliver(left, buffer)?;
            self.deliver(right, buffer)?;
        }
        self.progress.of(last.record).next = last.record.offset() + 1;
        Ok(())
    }

    fn post(&self, batch: &[Encoded<'_>], bytes: &[u8]) -> Result<Response<Vec<u8>>, ConnectorError> {
        let (first, last) = (batch[0].record, batch[batch.len() - 1].record.offset());
        let (topic_id, partition) = (first.topic_id(), first.partition());
        let is_array = self.options.body == HttpBody::JsonArray;
        let array = is_array.then(|| [b"[", &bytes[..bytes.len() - 1], b"]"].concat());
        let offsets: Vec<_> = batch.iter().map(|encoded| encoded.record.offset()).collect();
        let mut request = Request::post(&self.endpoint.url.uri)
            .header("idempotency-key", format!("{topic_id}-{partition}-{}-{last}", first.offset()))
            .header("headwater-topic", first.topic().as_str())
            .header("headwater-topic-id", topic_id.to_string())
            .header("headwater-partition", partition)
            .header("headwater-offsets", runs(&offsets))
            .body(array.as_deref().unwrap_or(bytes))
            .map_err(ConnectorError::fatal)?;
        request.headers_mut().extend(self.endpoint.headers.clone());
        self.client.send(request).map_err(|error| match error {
            ConnectorError::Retry { reason, .. } => {
                ConnectorError::retry(format!("cannot post to {}: {reason}", self.endpoint.url.origin()))
            }
            error => error,
        })
    }
}

/// Formats offsets as inclusive ranges, such as `3-7,9-9`.
fn runs(offsets: &[Offset]) -> String {
    let runs = offsets.chunk_by(|offset, next| offset + 1 == *next);
    runs.map(|run| format!("{}-{}", run[0], run[run.len() - 1])).collect::<Vec<_>>().join(",")
}

/// Reads `Retry-After`. A date is compared with the server's own clock if the response shows it.
fn retry_after(headers: &HeaderMap, context: &Context) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok().map(str::trim);
    let date = |name| -> Option<SystemTime> { httpdate::parse_http_date(text(name)?).ok() };
    text(RETRY_AFTER)?.parse().ok().map(Duration::from_secs).or_else(|| {
        let now = date(DATE).or_else(|| context.now().to_system_time())?;
        date(RETRY_AFTER)?.duration_since(now).ok()
    })
}
