//! Native requests for a group's [resume points](crate::broker::group::resume), which Kafka does not have.

use serde::{Deserialize, Serialize};

use crate::broker::group::offsets::Commit;

/// A request to the coordinator. Each needs `Read` on its group, and passes over the topics without `Read`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum GroupRequest {
    /// Asks where the group continues in partitions without a commit. The reply is a
    /// [`ResumePoints`](crate::broker::group::resume::ResumePoints).
    ResumePoints { group: String },
    /// Records where a member with `Start::Latest` has started in partitions without a commit. The reply is `()`.
    RecordStarts { group: String, starts: Vec<Commit> },
}
