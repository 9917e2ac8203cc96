//! The client call for QueueAdmin, which only Headwater brokers have.

use super::Client;
use super::error::ClientError;
use crate::admin::queues::messages::{QueueReply, QueueRequest};
use crate::wire::native::{VERSION, previous};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::queue_admin::{QueueAdminRequest, QueueAdminResponse};

impl Client {
    /// Sends an operator's request about work queues to the bootstrap node, or that for a group's lag to its coordinator.
    ///
    /// # Errors
    /// [`ClientError`], with the code `UNSUPPORTED_VERSION` if the broker is not Headwater.
    pub fn queue_admin(&mut self, request: &QueueRequest) -> Result<QueueReply, ClientError> {
        let encoded = postcard::to_stdvec(request).expect("a request has only strings and numbers");
        let message = QueueAdminRequest { request: encoded.into(), ..Default::default() };
        let node = if let QueueRequest::GroupLag(group) = request { Some(self.coordinator(group)?) } else { None };
        let answer = match self.request(node, &message, VERSION) {
            Err(error) if error.is_unsupported() => {
                let reason = "the broker is not Headwater, and cannot show or change its \
                              queues; `headwater groups describe` shows the lag of a share group";
                return Err(ClientError::refused(error_code::UNSUPPORTED_VERSION, Some(reason), self.seed.clone()));
            }
            answer => answer?,
        };
        let response: QueueAdminResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, response.error_message.as_deref(), || match request {
            QueueRequest::List => "listing queues".into(),
            QueueRequest::GroupLag(group) => format!("group {group}"),
            QueueRequest::Queue(queue, _) | QueueRequest::Steer(queue, _) | QueueRequest::Owner(queue) => {
                format!("queue {queue}")
            }
        })?;
        let reply = postcard::from_bytes(&response.reply).map(previous::decode_reply);
        reply.map_err(|error| answer.unexpected(format!("{error} in a queue's reply")))
    }
}
