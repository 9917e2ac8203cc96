//! Keeps the source from counting as a synchronous standby.
//!
//! PostgreSQL gives every replication client that `synchronous_standby_names` matches a priority, and `*` matches all. A
//! client cannot decline that. But it is a candidate only while its last status update has a valid flush position
//! (`SyncRepGetCandidateStandbys` in `syncrep.c`). So the source's updates have none, and it never takes a standby's place.
//!
//! Only a flush position advances the slot, however. The source sends one in an update of its own, and withdraws it in the
//! same write. For that moment the server may release the commits that wait up to that position, so the position stays
//! behind every commit that may still be waiting. That is needed only while the setting matches the source.

use std::time::Duration;

use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::slot::WAL_END;
use crate::connect::runtime::error::ConnectorError;
use crate::platform::time::Deadline;

/// How long transactions may hold the slot back before the status names them.
const SLOW_HORIZON: Duration = Duration::from_secs(20);

/// The transactions that may be committing. One keeps its ID while it waits for a standby. Every role sees the IDs, but
/// the state of another role's session may be hidden.
const UNFINISHED: &str = "
    SELECT backend_xid FROM pg_stat_activity WHERE backend_xid IS NOT NULL AND state IS DISTINCT FROM 'idle in transaction'
    UNION ALL SELECT transaction FROM pg_prepared_xacts";

/// The LSN before which no commit waits for a synchronous standby.
///
/// A long transaction holds it back. That costs little WAL, because the slot keeps everything since that transaction's
/// first change anyway.
#[derive(Default)]
pub(super) struct Horizon {
    pub(super) lsn: Lsn,
    /// The next horizon, the transactions that must end first, and the time at which they are reported.
    next: Option<(Lsn, Vec<u32>, Deadline)>,
}

impl Horizon {
    /// Moves the horizon as far as the server's transactions allow, unless it has reached `goal`.
    pub(super) fn advance(&mut self, sql: &mut Connection, goal: Lsn) -> Result<(), ConnectorError> {
        if self.lsn >= goal {
            return Ok(());
        }
        let row = single(sql.query(&format!(
            "SELECT {WAL_END}, pg_is_in_recovery(), current_setting('synchronous_standby_names'),
                 current_setting('application_name')"
        ))?);
        let (end, mut unfinished) = (row.parse(0)?, Vec::new());
        if !row.flag(1) && [row.text(3), "*"].iter().any(|name| lists(row.text(2), name)) {
            unfinished = sql.query(UNFINISHED)?.iter().map(|row| row.parse(0)).collect::<Result<_, _>>()?;
        }
        if let Some((lsn, awaited, _)) = &mut self.next {
            awaited.retain(|xid| unfinished.contains(xid));
            if !awaited.is_empty() {
                return Ok(());
            }
            self.lsn = *lsn;
        }
        if unfinished.is_empty() {
            self.lsn = end;
        }
        self.next = Some((end, unfinished, Deadline::after(SLOW_HORIZON)));
        Ok(())
    }

    /// Returns a message if the same transactions have kept the horizon before `goal` for a while.
    pub(super) fn problem(&self, goal: Lsn) -> Option<String> {
        let (_, awaited, slow) = self.next.as_ref()?;
        let xid = awaited.first().filter(|_| self.lsn < goal && slow.left().is_none())?;
        Some(format!(
            "the replication slot cannot advance until the transaction {xid} ends, because synchronous_standby_names \
             matches this source; end that transaction, or list only the standbys in the setting"
        ))
    }
}

/// Returns a message if the server's commits would rely on the source as their synchronous standby.
pub(super) fn problem(sql: &mut Connection) -> Result<Option<String>, ConnectorError> {
    let row = single(sql.query(
        "SELECT setting, own, EXISTS (SELECT FROM pg_stat_replication WHERE application_name <> own)
         FROM current_setting('synchronous_standby_names') AS setting, current_setting('application_name') AS own
         WHERE setting <> '' AND NOT pg_is_in_recovery()",
    )?);
    let (setting, own, has_other_client) = (row.text(0), row.text(1), row.flag(2));
    let advice = if lists(setting, own) {
        format!("remove {own:?} from the setting, or give the URL another application_name")
    } else if lists(setting, "*") && !has_other_client {
        "no standby is connected, so commits wait; start one, or clear the setting".into()
    } else {
        return Ok(None);
    };
    Ok(Some(format!(
        "synchronous_standby_names is '{setting}', which matches this source, but the source never confirms a commit as a \
         synchronous standby; {advice}"
    )))
}

/// Returns whether a value of `synchronous_standby_names` has `name` in its list. The server ignores case, even in quotes.
fn lists(setting: &str, name: &str) -> bool {
    let (mut items, mut item, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut characters = setting.chars().chain([',']).peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => item.push('"'),
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => item.push(character),
            // The method and the number of standbys come before it.
            '(' => item.clear(),
            ',' | ')' => items.push(std::mem::take(&mut item)),
            _ => item.extend(Some(character).filter(|it| !it.is_whitespace())),
        }
    }
    !name.is_empty() && items.iter().any(|item| item.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The forms are those of `synchronous_standby_names` in PostgreSQL's manual.
    #[test]
    fn standby_names_are_found_in_every_form_of_the_setting() {
        for setting in ["s1", "s0, S1", "2 (s1, s2)", "FIRST 1 (s0,s1)", r#"ANY 2 ("a,""b", "s1")"#] {
            assert!(lists(setting, "s1") && !lists(setting, "*") && !lists(setting, "2"), "{setting}");
        }
        assert!(lists("ANY 1 (*)", "*") && lists(r#""a,""b""#, r#"a,"b"#) && !lists("s10", "s1") && !lists("", ""));
    }
}
