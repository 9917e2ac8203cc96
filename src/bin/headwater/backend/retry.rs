//! Retries of broker requests during a node failure or leader election.

use std::thread::sleep;
use std::time::Duration;

use headwater::client::{self, Client, ClientError, RetryEnd};
use headwater::fault::ErrorCode;

use crate::exit::Failure;
use crate::signal;

/// The time for which retriable errors are retried before the command fails.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// A series of retriable errors.
pub(crate) struct Retry(client::Retry);

impl Default for Retry {
    fn default() -> Self {
        Self(client::Retry::within(RETRY_TIMEOUT))
    }
}

impl Retry {
    /// Prepares a retry after `error`: sleeps briefly, then makes the client look for a reachable node.
    ///
    /// # Errors
    /// Returns `error` if it is not retriable or the retry timeout has expired. Also fails if a termination signal has
    /// arrived.
    pub(crate) fn back_off(&mut self, client: &mut Client, error: ClientError) -> Result<(), Failure> {
        if !error.may_pass() {
            return Err(to_failure(error));
        }
        let pause = |time| {
            sleep(time);
            !signal::is_stop_requested()
        };
        self.0.back_off(pause).map_err(|end| match end {
            RetryEnd::Exhausted => {
                to_failure(error).with_detail(format_args!("gave up after {} seconds", RETRY_TIMEOUT.as_secs()))
            }
            RetryEnd::Stopped => Failure::interrupted(),
        })?;
        client.look_elsewhere();
        Ok(())
    }
}

/// Converts a client error. A broker's explanation of an invalid name or setting is complete, so it stands alone, as it
/// does with `--dir`.
fn to_failure(error: ClientError) -> Failure {
    let explanation = match &error {
        ClientError::Refused { code, reason, .. } if !reason.contains(&code.to_string()) => Some(reason.clone()),
        _ => None,
    };
    match (Failure::from(error), explanation) {
        (Failure::Error { exit, kind: kind @ ("invalid_name" | "invalid_config"), .. }, Some(explanation)) => {
            Failure::new(exit, kind, explanation)
        }
        (failure, _) => failure,
    }
}

/// Calls `attempt` until it succeeds, or fails with an error that is not retriable or has lasted too long.
pub(crate) fn retrying<T>(
    client: &mut Client,
    mut attempt: impl FnMut(&mut Client) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    let mut retry = Retry::default();
    loop {
        match attempt(client) {
            Ok(value) => return Ok(value),
            Err(error) => retry.back_off(client, error)?,
        }
    }
}

/// Retries a change that the broker refuses with `when_done` once it has been made. That refusal counts as success if an
/// earlier attempt may have made the change.
pub(crate) fn retrying_change(
    client: &mut Client,
    when_done: ErrorCode,
    mut attempt: impl FnMut(&mut Client) -> Result<(), ClientError>,
) -> Result<(), Failure> {
    let mut has_failed = false;
    retrying(client, |client| match attempt(client) {
        Err(ClientError::Refused { code, .. }) if has_failed && code == when_done => Ok(()),
        outcome => outcome.inspect_err(|_| has_failed = true),
    })
}
