//! Reading partitions from exact offsets, without a consumer group.

use std::ops::Range;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::fetcher::{Fetcher, RunView};
use crate::clients::reader::Limits;
use crate::common::config::Visibility;
use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::platform::time::Deadline;
use crate::ring::wait_any;

/// How long a read of stored records may wait. A cluster node may have to fetch them from another.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens the topic `name` if it still has the ID `id`.
///
/// # Errors
/// [`Error::TopicDeleted`] if it does not, or the error from opening it.
pub(in crate::connect) fn open_by_id(broker: &Broker, name: &str, id: TopicId) -> Result<Topic> {
    match broker.topic(name).open() {
        Ok(topic) if topic.id() == id => Ok(topic),
        Ok(_) | Err(Error::UnknownTopic { .. }) => Err(Error::TopicDeleted { topic: name.into() }),
        Err(error) => Err(error),
    }
}

/// Returns the records of the last fetch, each with its run. Those of one partition are consecutive.
pub(in crate::connect) fn fetched(fetcher: &Fetcher) -> impl Iterator<Item = (RunView<'_>, RecordView<'_>)> {
    let runs = (0..).map_while(|index| fetcher.run(index));
    runs.flat_map(|run| run.records.iter().map(move |location| (run, location.view(run.buffer))))
}

/// Blocks until `fetcher` may have more records. Returns `false` if `deadline` passes first.
pub(in crate::connect) fn wait_for_records(fetcher: &Fetcher, deadline: Deadline) -> bool {
    let notifiers: Vec<_> = fetcher.notifiers().collect();
    wait_any(&notifiers, deadline, || fetcher.is_ready().then_some(())).is_some()
}

/// Calls `each` with the records of one partition whose offsets are in `offsets`, which the log must have reached.
///
/// # Errors
/// Those of a poll, and [`Error::Timeout`].
pub(in crate::connect) fn read_range(
    topic: &Topic,
    partition: PartitionId,
    offsets: Range<Offset>,
    mut each: impl FnMut(RecordView<'_>),
) -> Result<()> {
    let records = (offsets.end - offsets.start).min(1024) as usize;
    let mut fetcher = Fetcher::new(Visibility::APPENDED, Limits { records, bytes: 1 << 20 });
    fetcher.resume(topic, partition, offsets.start)?;
    let (name, deadline) = (topic.partition(partition)?.name(), Deadline::after(READ_TIMEOUT));
    let is_done = |fetcher: &Fetcher| fetcher.position(name) >= Some(offsets.end);
    while !is_done(&fetcher) {
        if fetcher.fetch()? {
            fetched(&fetcher).map(|(_, record)| record).filter(|it| offsets.contains(&it.offset())).for_each(&mut each);
        } else if !is_done(&fetcher) && !wait_for_records(&fetcher, deadline) {
            let way_out = "check that the cluster has a quorum";
            return Err(Error::Timeout { what: "reading a pipeline's records", after: READ_TIMEOUT, way_out });
        }
    }
    Ok(())
}
