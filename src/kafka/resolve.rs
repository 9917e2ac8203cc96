//! How requests for records name what they want: a topic by name or id, a partition by number, a leader by epoch.

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::handle::Topic;
use crate::common::config::Visibility;
use crate::common::error::Error;
use crate::common::types::TopicId;
use crate::kafka::authorize::check;
use crate::kafka::context::Session;
use crate::kafka::protocol::error_code;

/// What clients may see: what consumers in this process see too, unless they ask for less.
pub(crate) const VISIBILITY: Visibility = Visibility::Committed;

/// The topic that a request names, for something that the client may do with it: by name, or in later versions by id,
/// where the name is empty. Ids are no secret; whether there is a topic of a name is.
///
/// # Errors
/// Kafka's code for why there is none.
pub(crate) fn topic_of(session: &Session, operation: Operation, name: &str, id: [u8; 16]) -> Result<Topic, i16> {
    if !name.is_empty() {
        check(session, operation, &Resource::topic(name))?;
        return session.topic(name).map_err(|error| error_code::code(&error));
    }
    let topic = session.topic_by_id(TopicId(u128::from_be_bytes(id)));
    let topic = topic.map_err(|error| match error {
        Error::UnknownTopic { .. } | Error::TopicDeleted { .. } => error_code::UNKNOWN_TOPIC_ID,
        error => error_code::code(&error),
    })?;
    check(session, operation, &topic.resource())?;
    Ok(topic)
}

/// Refuses a client that does not know who leads the partition; an epoch of -1 says nothing about it.
///
/// # Errors
/// Kafka's code.
pub(crate) fn check_leader(session: &Session, topic: &Topic, partition: i32, epoch: i32) -> Result<(), i16> {
    session.leaders().check((topic.id(), partition.cast_unsigned()), session.client_id(), epoch)
}
