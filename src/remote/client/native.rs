//! The client call for Native, which only Headwater brokers have.

use serde::de::DeserializeOwned;

use super::Client;
use super::error::ClientError;
use crate::common::error::Error;
use crate::wire::native::error::RemoteError;
use crate::wire::native::{NativeRequest, VERSION, encode, previous};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::native::{NativeApiRequest, NativeApiResponse};

impl Client {
    /// Returns whether the broker has the Native API.
    pub(crate) fn is_headwater(&mut self) -> Result<bool, ClientError> {
        self.with_link(None, |link| Ok(link.version::<NativeApiRequest<'_>>(VERSION).is_ok()))
    }

    /// Sends a request to `node`, or to the bootstrap node if it is `None`. The inner result is the broker's.
    ///
    /// # Errors
    /// [`ClientError`], also for an error of the broker that has no [`RemoteError`].
    pub(crate) fn native<R: DeserializeOwned>(
        &mut self,
        node: Option<i32>,
        request: &NativeRequest,
    ) -> Result<Result<R, Error>, ClientError> {
        let answer = self.with_link(node, |link| {
            let version = link.version::<NativeApiRequest<'_>>(VERSION)?;
            let request = match request {
                NativeRequest::Queue(request) if version == 0 => {
                    let mut request = request.clone();
                    previous::encode_request(&mut request);
                    encode(&NativeRequest::Queue(request))
                }
                _ => encode(request),
            };
            let answer = link.request(&NativeApiRequest { request: request.into(), ..Default::default() }, version);
            link.explain_first(answer)
        })?;
        let response: NativeApiResponse<'_> = answer.read()?;
        if response.error_code == error_code::NONE {
            let reply = postcard::from_bytes(&response.reply);
            return reply.map(Ok).map_err(|error| answer.unexpected(format!("{error} in a reply")));
        }
        let error = postcard::from_bytes(&response.reply).ok().and_then(RemoteError::into_error);
        let (reason, address) = (response.error_message.as_deref(), self.address_of(node));
        error.map(Err).ok_or_else(|| ClientError::refused(response.error_code, reason, address.into()))
    }
}
