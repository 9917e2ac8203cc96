//! Fetch requests within a session, and the checks of what they return.

use std::ops::Range;
use std::time::Duration;

use super::fetch_session::{Changes, FetchSession, Wanted};
use super::leaders::Place;
use crate::batch::header::reseal;
use crate::batch::{BatchError, BatchView};
use crate::common::types::Offset;
use crate::log::epoch_history::Divergence;
use crate::log::isolation::IsolationLevel;
use crate::log::proxy::Received;
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::remote::client::fetch_message::{self, FetchPosition, Returned, Sizes, first_batch, lacks_checksum};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::fetch::{FetchResponse, ForgottenTopic, PartitionData};

/// What a broker has returned for one partition.
#[derive(Clone)]
pub(super) struct Fetched {
    pub(super) log: Range<Offset>,
    /// The offset after the last batch, or the requested offset if there is none.
    pub(super) next: Offset,
    pub(super) batches: Vec<Received>,
    /// Set if the log lacks the requested position. Brokers tell that from Kafka 2.7 on.
    pub(super) divergence: Option<Divergence>,
}

/// The result for one partition. It is `None` if the broker has left the partition out, because it throttles the client.
pub(super) type Outcome = Option<Result<Fetched, ClientError>>;

/// Fetches `wanted`, which are different partitions of the leader `node`. The leader waits up
/// to `wait` if it has no records.
///
/// The records of open and aborted transactions are included, because the reader's own filter needs their markers.
pub(super) fn fetch(
    client: &mut Client,
    session: &mut FetchSession,
    node: Option<i32>,
    wanted: &[Wanted<'_>],
    bytes: Sizes,
    wait: Duration,
) -> Result<Vec<Outcome>, ClientError> {
    use error_code::{FETCH_SESSION_ID_NOT_FOUND, FETCH_SESSION_TOPIC_ID_ERROR, INVALID_FETCH_SESSION_EPOCH};
    const SESSION_ERRORS: [i16; 3] =
        [FETCH_SESSION_ID_NOT_FOUND, INVALID_FETCH_SESSION_EPOCH, FETCH_SESSION_TOPIC_ID_ERROR];
    let mut attempt = || fetch_once(client, session, node, wanted, bytes, wait).inspect_err(|_| session.restart());
    match attempt() {
        Err(error) if error.code().is_some_and(|code| SESSION_ERRORS.contains(&code)) => attempt(),
        outcomes => outcomes,
    }
}

fn fetch_once(
    client: &mut Client,
    session: &mut FetchSession,
    node: Option<i32>,
    wanted: &[Wanted<'_>],
    bytes: Sizes,
    wait: Duration,
) -> Result<Vec<Outcome>, ClientError> {
    let has_ids = wanted.iter().all(|(place, _)| place.has_id());
    let Changes { id, epoch, changed, forgotten } = session.change_to(wanted, has_ids);
    let positions = Vec::from_iter(changed.iter().map(|(place, (offset, epoch))| FetchPosition {
        name: &place.name,
        topic_id: place.topic_id,
        offset: *offset,
        epoch: epoch.filter(|_| !seeded_bug!("remote_fetch_without_epoch")),
    }));
    let forgotten = forgotten.chunk_by(|one, next| one.topic_id == next.topic_id).map(|places| ForgottenTopic {
        topic: places[0].name.topic.as_str().into(),
        topic_id: places[0].topic_id.0.to_be_bytes(),
        partitions: places.iter().map(|place| place.name.partition.cast_signed()).collect(),
        ..Default::default()
    });
    let mut request = fetch_message::request(&positions, bytes, wait, IsolationLevel::ReadUncommitted);
    (request.session_id, request.session_epoch, request.forgotten_topics_data) = (id, epoch, forgotten.collect());
    request.max_wait_ms = request.max_wait_ms.min(client.broker_timeout_ms() / 2);
    let answer = client.request(node, &request, fetch_message::version(has_ids))?;
    let response: FetchResponse<'_> = answer.read()?;
    let returned = Returned::new(&answer, &response)?;
    let is_throttled = response.throttle_time_ms > 0 && returned.is_empty();
    let outcome = |(place, (offset, _)): &Wanted<'_>| {
        let Some(data) = returned.get(&place.name, place.topic_id) else {
            // A session leaves out the partitions in which nothing has changed.
            let log = session.log(place).filter(|_| !is_throttled)?;
            return Some(Ok(Fetched { log, next: *offset, batches: Vec::new(), divergence: None }));
        };
        let fetched = data.and_then(|data| split(place, *offset, data));
        session.set_log(place, fetched.as_ref().ok().map(|fetched| fetched.log.clone()));
        Some(fetched)
    };
    let outcomes: Vec<_> = wanted.iter().map(outcome).collect();
    session.advance(response.session_id);
    if !is_throttled && outcomes.iter().any(Option::is_none) {
        // The broker has left out a partition of which it has never told this session.
        session.restart();
    }
    drop(returned);
    drop(response);
    client.recycle(node, answer);
    Ok(outcomes)
}

/// Splits the records of one partition into batches, and verifies their checksums. The batches before a corrupt one are
/// returned, so the error comes when the reader has reached it.
fn split(place: &Place, from: Offset, data: &PartitionData<'_>) -> Result<Fetched, ClientError> {
    let log = data.log_start_offset.try_into().unwrap_or(0)..data.high_watermark.try_into().unwrap_or(0);
    let (epoch, end) = (data.diverging_epoch.epoch, data.diverging_epoch.end_offset.try_into().ok());
    let divergence = end.filter(|_| epoch >= 0).map(|end| Divergence { epoch, end });
    let mut fetched = Fetched { log, next: from, batches: Vec::new(), divergence };
    // The decoder puts all batches of a partition into one piece.
    let mut rest = data.records.iter().next().unwrap_or_default();
    loop {
        match first_batch(rest).and_then(|batch| batch.map(verified).transpose()) {
            Ok(Some(batch)) => {
                rest = &rest[batch.bytes.len()..];
                if batch.offsets.end > fetched.next {
                    fetched.next = batch.offsets.end;
                    fetched.batches.push(batch);
                }
            }
            Ok(None) => break,
            Err(_) if !fetched.batches.is_empty() => break,
            Err(error) => {
                let what = format!("cannot read {} from offset {from}", place.name);
                return Err(ClientError::refused(error_code::CORRUPT_MESSAGE, Some(&error.to_string()), what));
            }
        }
    }
    fetched.log.end = fetched.log.end.max(fetched.batches.last().map_or(0, |last| last.offsets.end));
    Ok(fetched)
}

fn verified(batch: BatchView<'_>) -> Result<Received, BatchError> {
    let mut bytes = batch.bytes().to_vec();
    if lacks_checksum(&batch) {
        reseal(&mut bytes);
    }
    Received::check(bytes)
}
