//! Tells whether queries see a transaction that the stream has delivered.
//!
//! The server streams a transaction as soon as its commit is in the WAL. Queries see it a moment later, or only after a
//! synchronous standby has confirmed it.

use std::time::Duration;

use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::source::row::{Fields, single, unexpected};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::platform::time::Deadline;

/// How long, and at what interval, a read waits until queries see a transaction that the stream has delivered.
const WAIT: Duration = Duration::from_secs(5);
pub(super) const PAUSE: Duration = Duration::from_millis(10);

/// The result of `pg_current_snapshot`, with transaction IDs of 32 bits as in the stream.
#[derive(Default)]
pub(super) struct Visibility {
    /// The first ID of which no transaction has ended.
    end: u32,
    running: Vec<u32>,
}

impl Visibility {
    pub(super) fn read(sql: &mut Connection) -> Result<Self, ConnectorError> {
        Self::from_text(single(sql.query("SELECT pg_current_snapshot()")?).text(0))
    }

    pub(super) fn from_text(text: &str) -> Result<Self, ConnectorError> {
        Self::parse(text).ok_or_else(|| unexpected("a malformed snapshot"))
    }

    /// Blocks until queries see the transaction `xid`, but only for a few seconds.
    pub(super) fn wait_for(sql: &mut Connection, context: &Context, xid: u32) -> Result<(), ConnectorError> {
        let deadline = Deadline::after(WAIT);
        while !Self::read(sql)?.sees(xid) && deadline.left().is_some() && context.wait(PAUSE) {}
        Ok(())
    }

    fn parse(text: &str) -> Option<Self> {
        let mut ids = text.split_terminator([':', ',']).skip(1).map(|id| id.parse::<u64>().ok().map(|id| id as u32));
        Some(Self { end: ids.next()??, running: ids.collect::<Option<_>>()? })
    }

    pub(super) fn sees(&self, xid: u32) -> bool {
        xid.wrapping_sub(self.end).cast_signed() < 0 && !self.running.contains(&xid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first snapshot is the example in PostgreSQL's manual. The second spans a wraparound.
    #[test]
    fn transaction_is_seen_if_it_has_ended() {
        let sees = |text, xids: [u32; 4]| xids.map(|xid| Visibility::parse(text).unwrap().sees(xid));
        assert_eq!(sees("10:20:10,14,15", [9, 14, 16, 20]), [true, false, true, false]);
        assert_eq!(sees("4294967300:4294967300:", [u32::MAX, 3, 4, 5]), [true, true, false, false]);
    }
}
