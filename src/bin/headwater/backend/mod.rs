//! Topics and groups as the commands see them, wherever they are: in a directory, or with a broker that runs.

pub(crate) mod connection;
pub(crate) mod embedded;
pub(crate) mod remote;
pub(crate) mod target;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use headwater::client::Positions;
use headwater::{
    Acks, Acl, GroupListing, GroupMember, IsolationLevel, Offset, PartitionId, Quota, QuotaEntity, Record,
    RecordMetadata, RecordView, Start, TopicConfig, TopicName, TopicPartition, User,
};

use crate::exit::Failure;

/// Settings by Kafka's names.
pub(crate) type Settings = [(String, String)];

/// What is done with a record that is read.
pub(crate) type See<'a> = dyn FnMut(&TopicName, PartitionId, RecordView<'_>) -> Result<(), Failure> + 'a;

/// Where topics and groups are.
pub(crate) trait Store {
    /// The topics that people have made.
    fn topics(&mut self) -> Result<Vec<TopicName>, Failure>;
    fn config(&mut self, topic: &TopicName) -> Result<TopicConfig, Failure>;
    fn create(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        settings: &Settings,
    ) -> Result<(), Failure>;
    fn alter(&mut self, topic: &TopicName, partitions: Option<PartitionId>, settings: &Settings)
    -> Result<(), Failure>;
    fn delete(&mut self, topic: &TopicName) -> Result<(), Failure>;
    /// Where each partition is at `place`; an offset is taken as it is.
    fn offsets(&mut self, topic: &TopicName, place: Start) -> Result<Vec<Offset>, Failure>;

    fn send(&mut self, topic: &TopicName, acks: Acks, records: &[Record<'_>]) -> Result<Vec<RecordMetadata>, Failure>;
    /// Sets the isolation level of later readers, members and offset lookups.
    fn set_isolation_level(&mut self, level: IsolationLevel);
    /// A reader of these partitions, from these offsets on.
    fn reader(&mut self, from: Positions) -> Result<Box<dyn Reader + '_>, Failure>;
    /// A member of a group, which goes on where that has committed, and else at `start`.
    fn member(&mut self, group: &str, topic: &TopicName, start: Start) -> Result<Box<dyn Reader + '_>, Failure>;

    fn groups(&mut self) -> Result<Vec<GroupListing>, Failure>;
    /// Who reads for a group; nobody for one that is not known.
    fn members(&mut self, group: &str) -> Result<Vec<GroupMember>, Failure>;
    fn committed(&mut self, group: &str) -> Result<Vec<(TopicPartition, Offset)>, Failure>;
    /// Counts the transaction markers and aborted records behind each commit of a group, as far as that is cheap and allowed.
    fn count_unreadable(&mut self, group: &str) -> Result<BTreeMap<TopicPartition, u64>, Failure>;
    fn set_offsets(&mut self, group: &str, places: &[(TopicPartition, Offset)]) -> Result<(), Failure>;
    fn delete_group(&mut self, group: &str) -> Result<(), Failure>;

    /// All ACLs, by resource.
    fn acls(&mut self) -> Result<Vec<Acl>, Failure>;
    fn add_acls(&mut self, acls: &[Acl]) -> Result<(), Failure>;
    fn remove_acls(&mut self, acls: &[Acl]) -> Result<(), Failure>;
    /// Who can log in, by name.
    fn users(&mut self) -> Result<Vec<User>, Failure>;
    /// Adds a user, or gives one another password.
    fn set_password(&mut self, user: &str, password: &str) -> Result<(), Failure>;
    /// False if there is none of that name.
    fn remove_user(&mut self, user: &str) -> Result<bool, Failure>;
    fn quotas(&mut self) -> Result<Vec<(QuotaEntity, Quota)>, Failure>;
    /// In place of the one that is there; one without any limit takes it away.
    fn set_quota(&mut self, entity: &QuotaEntity, quota: Quota) -> Result<(), Failure>;

    /// Ends it in good order. Dropping it loses nothing either.
    fn close(self: Box<Self>) -> Result<(), Failure>;

    /// From where to where each partition has records.
    fn ranges(&mut self, topic: &TopicName) -> Result<Vec<Range<Offset>>, Failure> {
        let (starts, ends) = (self.offsets(topic, Start::Earliest)?, self.offsets(topic, Start::Latest)?);
        Ok(starts.into_iter().zip(ends).map(|(start, end)| start..end.max(start)).collect())
    }

    /// As [`offsets`](Self::offsets), by partition, and within what each partition has.
    fn positions(&mut self, topic: &TopicName, place: Start) -> Result<Positions, Failure> {
        let mut offsets = self.offsets(topic, place)?;
        if matches!(place, Start::Offset(_)) {
            for (offset, range) in offsets.iter_mut().zip(self.ranges(topic)?) {
                *offset = (*offset).clamp(range.start, range.end);
            }
        }
        let named = |partition| TopicPartition { topic: topic.clone(), partition };
        Ok((0..).map(named).zip(offsets).collect())
    }
}

/// Reads records, partition by partition in order.
pub(crate) trait Reader {
    /// Shows what comes next, and waits for at most so long where there is nothing.
    fn poll(&mut self, wait: Duration, see: &mut See<'_>) -> Result<(), Failure>;
    /// The partitions that are read, each with the next offset.
    fn positions(&self) -> Positions;
    /// Notes for the group that everything before these offsets is done with.
    fn commit(&mut self, done: &Positions) -> Result<(), Failure>;
    /// Leaves the group, if there is one.
    fn leave(self: Box<Self>) -> Result<(), Failure>;
}
