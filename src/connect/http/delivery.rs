//! Makes requests of records, and acts on the responses.

use std::io::Write;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use flate2::write::GzEncoder;
use ureq::http::header::{CONTENT_ENCODING, DATE, RETRY_AFTER};
use ureq::http::{HeaderMap, HeaderValue, Request, Response, StatusCode};

use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::Offset;
use crate::connect::http::bulk::{self, Verdict};
use crate::connect::http::changes::IndexedTables;
use crate::connect::http::client::{HttpClient, Patience};
use crate::connect::http::endpoint::Endpoint;
use crate::connect::http::options::{HttpBody, Options};
use crate::connect::http::progress::{Progress, Sent};
use crate::connect::http::timeline;
use crate::connect::parallel::in_parallel;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::fingerprint::Fingerprint;
use crate::connect::runtime::position::{COLUMNS_HEADER, SinkOffset};
use crate::connect::runtime::reader::open_by_id;
use crate::connect::runtime::sink::SinkRecord;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};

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
    /// The lock guards only this field, as does that of `batch_bytes`.
    progress: Mutex<Progress>,
    /// What ends the IDs and keys of the records without a timeline: nothing, or `-` and the origin.
    origin_suffix: String,
    /// The timeline of the records that have never been sent.
    timeline: u64,
    /// Whether a request of the present write has failed, so that no other starts. It orders no other memory.
    has_failed: AtomicBool,
    /// The progress that the broker stores.
    saved: Vec<u8>,
    has_written: bool,
    /// The present limit of a body. A 413 halves it, and it then grows back slowly.
    batch_bytes: Mutex<usize>,
}

impl Delivery {
    pub(super) fn open(
        options: &Options,
        patience: &Patience,
        timeline: u64,
        context: &Context,
    ) -> Result<Self, ConnectorError> {
        let (endpoint, saved) = (Endpoint::new(options)?, context.saved_state());
        let broker = context.ownership.broker().registry().context();
        let (origin, mut progress) = (timeline::origin(context)?, Progress::decode(&saved, context));
        // A sink that an earlier release has run in this cluster keeps its IDs.
        let has_run =
            !broker.role().is_standalone() && context.ownership.committed().values().any(|offset| *offset > 0);
        let first_origin = *progress.first_origin.get_or_insert(if has_run { origin } else { 0 });
        let mut this = Self {
            client: HttpClient::new(endpoint.tls.as_ref(), (options.timeout, patience.clone()), Some(context))?,
            endpoint,
            options: options.clone(),
            context: context.clone(),
            progress: Mutex::new(progress),
            timeline,
            origin_suffix: if origin == first_origin { String::new() } else { format!("-{origin:x}") },
            has_failed: AtomicBool::new(false),
            saved,
            has_written: false,
            batch_bytes: Mutex::new(options.batch_bytes),
        };
        this.save().map(|()| this)
    }

    pub(super) fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        (self.has_written, self.has_failed) = (true, AtomicBool::new(false));
        if !self.options.body.is_bulk() {
            let timelines = &mut self.progress.get_mut().timelines;
            timelines.forget(&self.context.ownership.committed());
            for run in records.chunk_by(|a, b| (a.topic_id(), a.partition()) == (b.topic_id(), b.partition())) {
                timelines.extend(&run[run.len() - 1], self.timeline);
            }
            self.save()?;
        }
        if self.options.body != HttpBody::ElasticsearchByKey {
            return self.write_partitions(records);
        }
        // A SQLite source's events in other partitions are older than those of the same keys in partition 0.
        let has_older = records.iter().any(|record| record.partition() != 0 && is_from_sqlite(record));
        let (older, newer): (Vec<SinkRecord<'_>>, Vec<_>) =
            records.iter().partition(|it| has_older && it.partition() != 0);
        for records in [older, newer].iter().filter(|records| !records.is_empty()) {
            records.chunk_by(|a, b| a.topic_id() == b.topic_id()).try_for_each(|run| self.admit(run))?;
            self.write_partitions(records)?;
        }
        Ok(())
    }

    fn write_partitions(&self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        let mut partitions = SortedMap::<_, Vec<&SinkRecord<'_>>>::new();
        for run in records.chunk_by(|a, b| (a.topic_id(), a.partition()) == (b.topic_id(), b.partition())) {
            partitions.entry((run[0].topic_id(), run[0].partition())).or_default().extend(run);
        }
        // Relaxed: see `has_failed`.
        let write = |records: &Vec<_>| {
            self.write_partition(records).inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))
        };
        in_parallel(&Vec::from_iter(partitions.into_values()), self.options.max_in_flight, write).1
    }

    /// Stops the pipeline before a change event that would make an index by key wrong. A dead letter would leave it wrong too.
    /// The records are of one topic.
    fn admit(&self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        let Context { ownership, rejects, control, .. } = &self.context;
        let open = |record: &SinkRecord<'_>| open_by_id(ownership.broker(), record.topic().as_str(), record.topic_id());
        let topic = records.iter().find(|record| is_from_sqlite(record)).map(open).transpose()?;
        let is_past_records = ownership.committed().values().any(|offset| *offset > 0);
        for record in records {
            let stop = |cause: String| {
                let position = record.position();
                rejects.stop_at(&position, format!("cannot index {position} by key: {cause}"))
            };
            let is_done = self.with_sent(record, |sent| sent.is_done(record.offset()));
            if let Some(topic) = topic.as_ref().filter(|_| !is_done && is_from_sqlite(record)) {
                let hashes_to_zero = topic.partition_for_key(record.stored.key().unwrap_or_default()) == 0;
                let admitted = self.progress.lock().moved_keys.admit(record, hashes_to_zero);
                admitted.map_err(stop)?;
            }
            let new = || IndexedTables::new(is_past_records);
            let admitted =
                self.progress.lock().tables.get_or_insert_with(new).admit(record, self.options.has_unique_keys);
            control.warn(admitted.map_err(stop)?);
        }
        Ok(())
    }

    /// Posts the records of one partition in order. Stops early if another partition fails.
    fn write_partition(&self, records: &[&SinkRecord<'_>]) -> Result<(), ConnectorError> {
        let (mut buffer, mut encoded, mut open) = (Vec::new(), Vec::new(), records.to_vec());
        self.with_sent(records[0], |sent| open.retain(|record| !sent.is_done(record.offset())));
        for record in open {
            let start = buffer.len();
            match self.encode(record, &mut buffer) {
                Ok(()) => encoded.push(Encoded { record, bytes: start..buffer.len() }),
                Err(reason) => self.context.reject(&record.position(), reason)?,
            }
        }
        let mut rest = &encoded[..];
        // Relaxed: see `has_failed`.
        while !rest.is_empty() && !self.has_failed.load(Ordering::Relaxed) {
            let batch;
            (batch, rest) = rest.split_at(self.batch_len(rest));
            self.deliver(batch, &buffer)?;
        }
        Ok(())
    }

    fn with_sent<T>(&self, record: &SinkRecord<'_>, access: impl FnOnce(&mut Sent) -> T) -> T {
        access(self.progress.lock().of(record))
    }

    /// Forgets the progress that the runtime is about to store as offsets.
    pub(super) fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        // A commit before the first write follows a reset, after which everything is posted again.
        next.iter().for_each(|next| self.progress.lock().forget(next, !self.has_written));
        self.save()
    }

    pub(super) fn save(&mut self) -> Result<(), ConnectorError> {
        let progress = self.progress.lock().encode();
        if progress != self.saved {
            self.context.save_state(&progress)?;
            self.saved = progress;
        }
        Ok(())
    }

    fn encode(&self, record: &SinkRecord<'_>, buffer: &mut Vec<u8>) -> Result<(), String> {
        if self.options.body == HttpBody::Raw {
            buffer.extend_from_slice(record.value().unwrap_or_default());
        } else if self.options.body.is_bulk() {
            let id_end = || match record.offset() < self.progress.lock().timelines.upgraded_at(record) {
                true => format!("{}{}", record.offset(), self.origin_suffix),
                false => Fingerprint::of(&record.stored).to_string(),
            };
            bulk::write(&self.options, id_end, record, buffer)?;
        } else {
            self.options.format.write(&self.options.fields, record, buffer)?;
            buffer.push(if self.options.body == HttpBody::JsonArray { b',' } else { b'\n' });
        }
        Ok(())
    }

    /// Returns how many of `records` go into the next request: at least one.
    fn batch_len(&self, records: &[Encoded<'_>]) -> usize {
        let limit = if self.options.body == HttpBody::Raw { 1 } else { self.options.batch_records };
        let start = records[0].bytes.start;
        let bracket = usize::from(self.options.body == HttpBody::JsonArray);
        let (last_attempted, batch_bytes) =
            (self.with_sent(records[0].record, |sent| sent.last_attempted), *self.batch_bytes.lock());
        let (_, timeline_end) = self.progress.lock().timelines.of(records[0].record);
        let mut runs = 1;
        let fits = |pair: &&[Encoded<'_>]| {
            let (previous, offset) = (pair[0].record.offset(), pair[1].record.offset());
            runs += usize::from(offset != previous + 1);
            let bytes = pair[1].bytes.end - start + bracket;
            runs <= RUNS_MAX && bytes <= batch_bytes && Some(previous) != last_attempted && offset < timeline_end
        };
        1 + records.windows(2).take(limit - 1).take_while(fits).count()
    }

    /// Posts a batch. If the server refuses its content or size, posts its halves, down to the record that is at fault.
    fn deliver(&self, batch: &[Encoded<'_>], buffer: &[u8]) -> Result<(), ConnectorError> {
        if self.context.is_stopping() {
            return Err(ConnectorError::retry("the pipeline is stopping"));
        }
        let (first, last) = (&batch[0], &batch[batch.len() - 1]);
        let bytes = &buffer[first.bytes.start..last.bytes.end];
        self.with_sent(last.record, |sent| sent.last_attempted = Some(last.record.offset()));
        let response = self.post(batch, bytes)?;

        let status = response.status();
        let is_too_large = status == StatusCode::PAYLOAD_TOO_LARGE;
        let after = retry_after(response.headers(), &self.context);
        // With `Retry-After`, a 413 is temporary (RFC 9110, section 15.5.14), so it cannot be the fault of one record.
        // The bulk API blames a document in its result, never with the status of the request.
        let is_refused = (self.options.bad_record_statuses.contains(&status.as_u16()) && !self.options.body.is_bulk())
            || (is_too_large && (after.is_none() || batch.len() > 1));
        if status.is_success() {
            if self.options.body.is_bulk() || bulk::has_errors(response.body()) {
                self.settle_bulk(batch, bytes, response.body())?;
            }
            // This resets the backoff, which would otherwise grow with each 429 of a long write.
            self.context.control.progressed(0, 0);
            let mut limit = self.batch_bytes.lock();
            *limit = limit.saturating_add(*limit / 64 + 1).min(self.options.batch_bytes);
        } else if !is_refused {
            return Err(ConnectorError::Retry { after, reason: self.endpoint.describe(status, response.body()) });
        } else if batch.len() == 1 {
            self.context.reject(&last.record.position(), self.endpoint.describe(status, response.body()))?;
        } else {
            if is_too_large {
                let mut limit = self.batch_bytes.lock();
                *limit = (bytes.len() / 2).min(*limit);
            }
            let (left, right) = batch.split_at(batch.len() / 2);
            self.deliver(left, buffer)?;
            self.deliver(right, buffer)?;
        }
        self.with_sent(last.record, |sent| sent.advance(last.record.offset() + 1));
        Ok(())
    }

    /// Acts on the result of each action of a bulk request. If some must be repeated, the others are noted as done.
    fn settle_bulk(&self, batch: &[Encoded<'_>], bytes: &[u8], response: &[u8]) -> Result<(), ConnectorError> {
        let start = batch[0].bytes.start;
        let spans = batch.iter().map(|it| it.bytes.start - start..it.bytes.end - start);
        let verdicts = bulk::verdicts(response, self.options.body == HttpBody::Elasticsearch).unwrap_or_default();
        // The records of another body may be actions, documents or whole requests.
        let actions = (!self.options.body.is_bulk()).then(|| bulk::actions(bytes)).flatten();
        let actions = actions.unwrap_or_else(|| spans.clone().collect());
        if actions.len() != verdicts.len() {
            let answer = self.endpoint.describe(StatusCode::OK, response);
            return Err(ConnectorError::retry(format!(
                "{answer}, without a result for each record; check that the URL ends in /_bulk, and set `body`"
            )));
        }
        let describe = |status: u16, error: &str| {
            format!(
                "{}, but a document has the status {status}",
                self.endpoint.describe(StatusCode::OK, error.as_bytes())
            )
        };
        let (mut retry, mut stop, mut delayed_keys, mut has_progressed) = (None, None, SortedSet::new(), false);
        for (Encoded { record, .. }, span) in batch.iter().zip(spans) {
            let own = &verdicts
                [actions.partition_point(|it| it.end <= span.start)..actions.partition_point(|it| it.start < span.end)];
            let key = record.key().filter(|_| self.options.body == HttpBody::ElasticsearchByKey);
            if let Some(Verdict::Retry(status, error)) = own.iter().find(|it| matches!(it, Verdict::Retry(..))) {
                retry.get_or_insert_with(|| describe(*status, error));
                delayed_keys.extend(key);
                continue;
            } else if key.is_some_and(|key| delayed_keys.contains(key)) {
                // The repeat of the earlier record would replace this one's document.
                continue;
            } else if let Some(Verdict::Bad(status, error)) = own.iter().find(|it| matches!(it, Verdict::Bad(..))) {
                // The pipeline stops at the first bad record, but the server has taken the later ones.
                stop = stop.or_else(|| self.context.reject(&record.position(), describe(*status, error)).err());
                if stop.is_some() {
                    delayed_keys.extend(key);
                    continue;
                }
            }
            self.with_sent(record, |sent| sent.done.insert(record.offset()));
            has_progressed = true;
        }
        stop.map_or(Ok(()), Err)?;
        if has_progressed && retry.is_some() {
            self.context.control.progressed(0, 0);
        }
        retry.map_or(Ok(()), |reason| Err(ConnectorError::retry(reason)))
    }

    fn post(&self, batch: &[Encoded<'_>], bytes: &[u8]) -> Result<Response<Vec<u8>>, ConnectorError> {
        let (first, last) = (batch[0].record, batch[batch.len() - 1].record.offset());
        let (topic_id, partition) = (first.topic_id(), first.partition());
        let is_array = self.options.body == HttpBody::JsonArray;
        let array = is_array.then(|| [b"[", &bytes[..bytes.len() - 1], b"]"].concat());
        let body = array.as_deref().unwrap_or(bytes);
        let packed = self.options.is_gzip.then(|| gzip(body)).transpose().map_err(ConnectorError::retry)?;
        let offsets: Vec<_> = batch.iter().map(|encoded| encoded.record.offset()).collect();
        let (timeline, _) = self.progress.lock().timelines.of(first);
        let suffix = timeline.map_or_else(|| self.origin_suffix.clone(), |timeline| format!("-{timeline:x}"));
        let mut request = Request::post(&self.endpoint.url.uri)
            .header("idempotency-key", format!("{topic_id}-{partition}-{}-{last}{suffix}", first.offset()))
            .header("headwater-topic", first.topic().as_str())
            .header("headwater-topic-id", topic_id.to_string())
            .header("headwater-partition", partition)
            .header("headwater-offsets", runs(&offsets))
            .body(packed.as_deref().unwrap_or(body))
            .map_err(ConnectorError::fatal)?;
        if let Some(timeline) = suffix.strip_prefix('-').and_then(|it| HeaderValue::try_from(it).ok()) {
            request.headers_mut().insert("headwater-timeline", timeline);
        }
        request.headers_mut().extend(self.endpoint.headers.clone());
        request.headers_mut().extend(packed.as_ref().map(|_| (CONTENT_ENCODING, HeaderValue::from_static("gzip"))));
        self.client.send(request, batch.len() as u64 * bulk::RESULT_BYTES_MAX).map_err(|error| match error {
            ConnectorError::Retry { reason, .. } => {
                ConnectorError::retry(format!("cannot post to {}: {reason}", self.endpoint.url.origin()))
            }
            error => error,
        })
    }
}

/// Returns whether the record, before any transform, is a change event of a SQLite source.
fn is_from_sqlite(record: &SinkRecord<'_>) -> bool {
    record.stored.headers().any(|header| header.name == COLUMNS_HEADER)
        && str::from_utf8(record.stored.value()).is_ok_and(|it| it.contains(r#""source":{"connector":"sqlite","#))
}

fn gzip(body: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(body).and_then(|()| encoder.finish())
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
