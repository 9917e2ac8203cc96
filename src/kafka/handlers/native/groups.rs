//! Native requests for a group's resume points.

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::offsets::Commit;
use crate::common::error::{Error, Result};
use crate::common::types::check_group_name;
use crate::kafka::context::RequestContext;
use crate::wire::native::encode;
use crate::wire::native::groups::GroupRequest;

/// Runs a request. This blocks.
pub(super) fn run(session: &RequestContext, request: GroupRequest) -> Result<Vec<u8>> {
    let (GroupRequest::ResumePoints { group } | GroupRequest::RecordStarts { group, .. }) = &request;
    check_group_name(group)?;
    session.caller().check(Operation::Read, &Resource::group(group.as_str()))?;
    if !session.coordinates() {
        return Err(Error::NotCoordinator { what: "the groups".into() });
    }
    let may_read = |topic| {
        session.name_of(topic).is_ok_and(|name| session.caller().may(Operation::Read, &Resource::topic(name.as_str())))
    };
    match &request {
        GroupRequest::ResumePoints { .. } => {
            let offsets = session.groups().offsets_if_any()?;
            let added = session.groups().live(group).map(|live| live.added_partitions()).unwrap_or_default();
            let mut points = offsets.map(|offsets| offsets.resume_points(group)).unwrap_or_default().with_added(added);
            points.retain_topics(may_read);
            Ok(encode(&points))
        }
        GroupRequest::RecordStarts { starts, .. } => {
            let (offsets, counts) = (session.groups().offsets()?, session.registry().context().meta.partition_counts());
            let is_valid = |start: &&Commit| {
                counts.get(&start.topic).is_some_and(|count| start.partition < *count)
                    && i64::try_from(start.offset).is_ok()
                    && may_read(start.topic)
            };
            for start in starts.iter().filter(is_valid) {
                offsets.record_start(group, (start.topic, start.partition), start.offset, true);
            }
            Ok(encode(&()))
        }
    }
}
