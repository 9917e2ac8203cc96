//! Tests reading a compacted log up to an offset inside a gap, which is where the last stable offset may be.

use super::*;
use crate::batch::BatchBuilder;
use crate::common::record::Record;
use crate::log::cursor::Cursor;
use crate::log::writer::EncodedBatch;

#[test]
fn cursor_stops_at_high_watermark_inside_compaction_gap() {
    let config = TopicConfig::default();
    let now = Timestamp(0);
    let (log, mut writer) = Log::open(LogSpec::in_memory(config.clone())).expect("opens");
    for _ in 0..3 {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("v").key("k"), now).expect("it fits");
        writer.append(EncodedBatch { bytes: batch.seal(), count: 1, max_timestamp: now }).expect("appended");
    }
    assert!(writer.roll_if_old(now, Some(Offset::MAX)).expect("rolled"));
    let compacted = log.compact(&Compaction::of(&config, 0), now).expect("compacted");
    assert_eq!(compacted.map(|compacted| compacted.records_removed), Some(2));

    let mut cursor = Cursor::new(log, 0);
    for visible in [1, 2] {
        assert!(cursor.next(visible).expect("readable").is_none());
        assert_eq!(cursor.position(), visible);
    }
    assert_eq!(cursor.next(3).expect("readable").map(|fetched| fetched.base_offset()), Some(2));
}
