//! The stored form of a follower's positions.

use std::fmt;
use std::str::FromStr;

use crate::clients::follower::cursor::bookmark::Mark;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicName, TopicPartition};

/// The first field of the text form, which names its version.
const PREFIX: &str = "bookmark1";

/// The positions of a [`FollowerConsumer`](crate::FollowerConsumer) in all its partitions, from which a later consumer can
/// [resume](crate::FollowerConsumerBuilder::resume_from).
///
/// A follower cannot commit offsets, so the application stores a bookmark, best in the same transaction as its results.
/// Unlike a plain offset, a bookmark identifies the topic and the data before the position. A consumer that resumes from
/// it notices if the topic was created again, or if a power loss took back records and others now have their offsets.
///
/// The text form is one line of ASCII without spaces. It ends with a checksum, so a truncated bookmark does not parse.
///
/// ```
/// use headwater::{Bookmark, Broker, Follower, Record, Start};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let dir = tempfile::tempdir().expect("a directory");
/// let mut producer = Broker::open(dir.path())?.topic("orders").create()?.producer()?;
/// let orders = Follower::open(dir.path())?.consumer(Start::Earliest).topics(["orders"]);
///
/// producer.produce(Record::new("paid"))?;
/// let stored = orders.clone().build()?.poll(Duration::ZERO)?.expect("one record").bookmark()?.to_string();
///
/// producer.produce(Record::new("refunded"))?;
/// let mut resumed = orders.resume_from(stored.parse::<Bookmark>()?).build()?;
/// let batch = resumed.poll(Duration::ZERO)?.expect("one more record");
/// assert_eq!(batch.iter().map(|record| record.offset()).collect::<Vec<_>>(), [1]);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bookmark {
    pub(super) marks: SortedMap<TopicPartition, Mark>,
}

impl Bookmark {
    /// Returns each partition with the offset of the next record to read, sorted by topic and partition.
    pub fn positions(&self) -> impl Iterator<Item = (&TopicPartition, Offset)> {
        self.marks.iter().map(|(partition, mark)| (partition, mark.offset()))
    }
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let marks = self.marks.iter().map(|(partition, mark)| format!(",{}={mark}", partition.topic));
        let body: String = std::iter::once(PREFIX.to_string()).chain(marks).collect();
        write!(f, "{body},{}", checksum(&body))
    }
}

impl FromStr for Bookmark {
    type Err = Error;

    /// Parses the text form. Ignores a byte order mark and white space around it, such as the end of a line.
    ///
    /// # Errors
    /// Returns [`Error::InvalidConfig`] if `text` is not a complete, unchanged bookmark.
    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let reject = |reason: &str| Error::InvalidConfig {
            setting: "bookmark",
            value: format!("{:?}", text.chars().take(60).collect::<String>()),
            limit: format!("{reason}; pass the whole text that `Bookmark::to_string` returned"),
        };
        if text.split(',').next() != Some(PREFIX) {
            return Err(reject(&format!("it does not begin with `{PREFIX},`")));
        }
        let Some((body, _)) = text.rsplit_once(',').filter(|(body, stored)| *stored == checksum(body)) else {
            return Err(reject("its checksum does not match, so it was truncated or changed"));
        };
        let parse = |field: &str| {
            let (topic, mark) = field.split_once('=')?;
            let mark: Mark = mark.parse().ok()?;
            Some((TopicPartition { topic: TopicName::new(topic).ok()?, partition: mark.partition() }, mark))
        };
        let marks = body.split(',').skip(1).map(parse).collect::<Option<_>>();
        Ok(Self { marks: marks.ok_or_else(|| reject("one of its positions is malformed"))? })
    }
}

fn checksum(body: &str) -> String {
    format!("{:08x}", crc32fast::hash(body.as_bytes()))
}
