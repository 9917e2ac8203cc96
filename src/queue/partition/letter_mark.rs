//! The header by which a job that was sent again names its dead letter (F-53).
//!
//! The queue ends the dead job when it reads that record. The record's append is thus the one write that changes the job's
//! state, and no crash leaves the job both dead and queued.

use std::fmt;

use crate::common::record::RecordView;
use crate::common::types::TopicId;
use crate::queue::job_options::LETTER;
use crate::queue::partition::dead_letter::header;
use crate::queue::store::dead_jobs::LetterPlace;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LetterMark {
    pub(crate) place: LetterPlace,
    /// The hash of the dead job's position. After a restore, the place may hold the letter of another job.
    pub(crate) position_hash: u32,
}

impl LetterMark {
    pub(crate) fn of(record: &RecordView<'_>) -> Option<Self> {
        let mut fields = header(record, LETTER)?.split(':');
        let topic = TopicId(u128::from_str_radix(fields.next()?, 16).ok()?);
        let place =
            LetterPlace { topic, partition: fields.next()?.parse().ok()?, offset: fields.next()?.parse().ok()? };
        Some(Self { place, position_hash: fields.next()?.parse().ok()? })
    }
}

impl fmt::Display for LetterMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LetterPlace { topic, partition, offset } = self.place;
        write!(f, "{:x}:{partition}:{offset}:{}", topic.0, self.position_hash)
    }
}
