//! The Produce requests in flight, and what their outcomes mean for the next ones.

use std::collections::VecDeque;

use super::request::{BatchResult, Outgoing, Refusal};
use super::request_size::{RequestSize, Sent};
use crate::remote::client::error::ClientError;
use crate::remote::client::{Client, Ticket};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::produce::ProduceResponse;

/// How many responses in a row must arrive without throttling, after throttling or a timeout, before requests are pipelined.
const CALM_RESPONSES: u32 = 64;

#[derive(Debug)]
pub(crate) struct RequestWindow {
    /// The requests, oldest first. One that could not be written waits for its turn too.
    in_flight: VecDeque<(Result<Ticket, ClientError>, Sent, Outgoing)>,
    pub(super) size: RequestSize,
    /// The number of responses that are still awaited one at a time. A broker reads nothing during the throttle time
    /// (KIP-219), so a second request could time out while it is being written.
    lockstep: u32,
}

impl RequestWindow {
    pub(crate) fn new() -> Self {
        Self { in_flight: VecDeque::new(), size: RequestSize::default(), lockstep: 1 }
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns whether no request may be sent before the next response.
    pub(crate) fn must_wait(&self) -> bool {
        self.lockstep > 0 && !self.in_flight.is_empty()
    }

    /// Returns an empty request for `node`, or for the bootstrap node.
    pub(crate) fn new_request(&self, client: &mut Client, node: Option<i32>) -> Result<Outgoing, ClientError> {
        Ok(Outgoing::new(self.size.shared_max(client.request_limit(node)?), self.size.batch_max()))
    }

    /// Writes a [prepared](Outgoing::prepare) request.
    ///
    /// # Errors
    /// As [`add_failed`](Self::add_failed).
    pub(crate) fn send(
        &mut self,
        client: &mut Client,
        node: Option<i32>,
        transactional_id: Option<&str>,
        outgoing: Outgoing,
    ) -> Result<(), ClientError> {
        let sent = Sent::now(outgoing.weight());
        match outgoing.submit(client, node, transactional_id) {
            Ok(ticket) => self.in_flight.push_back((Ok(ticket), sent, outgoing)),
            Err(error) => self.add_failed(outgoing, error)?,
        }
        Ok(())
    }

    /// Puts a request that has failed behind the others.
    ///
    /// # Errors
    /// `error`, if it concerns the whole connection.
    pub(crate) fn add_failed(&mut self, outgoing: Outgoing, error: ClientError) -> Result<(), ClientError> {
        self.in_flight.push_back((Err(error.duplicate()), Sent::now(outgoing.weight()), outgoing));
        if error.is_too_large() { Ok(()) } else { Err(error) }
    }

    /// Waits for the oldest response, if a request is in flight.
    ///
    /// # Errors
    /// If no valid response arrives. The caller must then [abandon](Self::abandon_oldest) the request.
    pub(crate) fn receive(&mut self, client: &mut Client) -> Result<Option<(Outgoing, Vec<BatchResult>)>, ClientError> {
        let Some((ticket, sent, outgoing)) = self.in_flight.front() else { return Ok(None) };
        let results = match ticket {
            Ok(ticket) => {
                let answer = client.collect(ticket.clone())?;
                let response: ProduceResponse<'_> = answer.read()?;
                self.size.note_response(*sent);
                self.lockstep =
                    if response.throttle_time_ms > 0 { CALM_RESPONSES } else { self.lockstep.saturating_sub(1) };
                outgoing.results(&answer, &response)?
            }
            Err(error) if error.is_too_large() => {
                let refuse = |place| Refusal::new(place, error_code::MESSAGE_TOO_LARGE, Some(&error.to_string()));
                outgoing.batches.iter().map(|(place, _)| Err(refuse(place))).collect()
            }
            Err(error) => return Err(error.duplicate()),
        };
        Ok(self.in_flight.pop_front().map(|(.., outgoing)| (outgoing, results)))
    }

    /// Gives up the oldest request after `error`, and returns it with its batches in doubt.
    pub(crate) fn abandon_oldest(&mut self, error: &ClientError) -> Option<Outgoing> {
        let (_, sent, mut outgoing) = self.in_flight.pop_front()?;
        self.lockstep = self.lockstep.max(1);
        if error.is_timeout() {
            self.size.note_timeout(sent);
            self.lockstep = CALM_RESPONSES;
        }
        outgoing.batches.iter_mut().for_each(|(_, batch)| batch.is_in_doubt = true);
        Some(outgoing)
    }
}
