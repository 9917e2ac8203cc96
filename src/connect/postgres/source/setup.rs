//! Checks the server against the options and the checkpoint, and then creates the publication and the slot.

use crate::connect::context::Context;
use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::position::Checkpoint;
use crate::connect::postgres::connection::{Connection, Mode};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::source::checkpoint::{Progress, ServerId, SlotClaim};
use crate::connect::postgres::source::options::{Options, Snapshot};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::publication::{self, Publication};
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::slot::{self, START_OVER, Slot, SlotStart};
use crate::connect::postgres::source::table::Table;

/// The result of the checks, which change nothing.
pub(super) struct Setup {
    pub(super) sql: Connection,
    pub(super) replication: Connection,
    pub(super) tables: Vec<Table>,
    server: ServerId,
    slot_name: String,
    publication_name: String,
    slot: Option<Slot>,
    /// The SQL that creates or changes the publication, or nothing.
    publish: String,
    /// The checkpoint, if the log has a table whose changes must continue without a gap.
    resumed: Option<Progress>,
    /// Whether the existing slot is the pipeline's own.
    owns_slot: bool,
}

impl Setup {
    /// Runs the checks that need no checkpoint, and those that `stored` allows.
    pub(super) fn inspect(
        options: &Options,
        pipeline: &str,
        context: Option<&Context>,
        stored: Option<Progress>,
    ) -> Result<Self, ConnectorError> {
        options.validate()?;
        let (slot_name, publication_name) = (options.slot(pipeline), options.publication(pipeline));
        let mut sql = options.connect(Mode::Sql, context)?;
        slot::check_server(&mut sql)?;
        let mut replication =
            options.connect(Mode::Replication, context).map_err(|error| explain_refusal(&mut sql, error))?;
        let (server, end) = slot::identify(&mut replication)?;
        let (slot, existing) =
            (Slot::read(&mut sql, &slot_name)?, Publication::read(&mut sql, &publication_name, &slot_name)?);

        if let Some(stored) = &stored {
            slot::check_history(stored, server, end)?;
            if stored.slot != slot_name {
                let slot = &stored.slot;
                return Err(ConnectorError::fatal(format!(
                    "the pipeline uses the slot {slot}; set `slot` to that, or, {START_OVER}"
                )));
            }
        }
        let owns_slot = slot.as_ref().zip(stored.as_ref()).is_some_and(|(slot, stored)| slot.was_created_by(stored));
        let resumed = stored.filter(|stored| !stored.tables.is_empty());
        if let Some((context, slot)) = context.zip(slot.as_ref().filter(|_| owns_slot)) {
            context.set_retained_bytes(slot.retained_bytes);
        }
        if let Some(resumed) = &resumed {
            Slot::read_intact(&mut sql, resumed)?.check_idle()?;
            // The server decodes each change with the catalog of its time, in which another publication does not exist.
            if existing.as_ref().is_none_or(|existing| existing.oid != resumed.publication) {
                return Err(ConnectorError::fatal(format!(
                    "the pipeline's publication was dropped, or is not {publication_name}; correct the `publication` option, or, {START_OVER}"
                )));
            }
        } else if let Some(slot) = &slot {
            // Without a context, this is a check, which has no checkpoint: the slot may be that of the running pipeline.
            let may_borrow = options.slot.is_some() && options.snapshot == Snapshot::Never || context.is_none();
            if !(owns_slot || may_borrow && existing.is_some()) {
                return Err(slot.foreign());
            }
            if !owns_slot || options.snapshot == Snapshot::Never {
                slot.check_usable()?;
            }
        } else {
            slot::check_room(&mut sql)?;
        }

        let mut tables = Table::read_all(&mut sql, &options.tables)?;
        let publish = publication::plan(&mut sql, (&publication_name, &slot_name), existing.as_ref(), &mut tables)?;
        if options.snapshot == Snapshot::Initial {
            let is_new = |table: &&Table| resumed.as_ref().is_none_or(|resumed| !resumed.tables.contains(&table.id));
            tables.iter().filter(is_new).try_for_each(|table| table.check_readable(&mut sql))?;
        }
        Ok(Self { sql, replication, tables, server, slot_name, publication_name, slot, publish, resumed, owns_slot })
    }

    /// Brings the publication in line with the tables. It must exist before the slot does.
    pub(super) fn publish(&mut self, options: &Options) -> Result<Publication, ConnectorError> {
        // The statement waits for locks on the tables.
        self.sql.set_timeout(None);
        self.sql.query(&self.publish)?;
        self.sql.set_timeout(Some(options.timeout));
        let publication = Publication::read_existing(&mut self.sql, &self.publication_name, &self.slot_name)?;
        self.tables.iter_mut().try_for_each(|table| publication.apply(&self.sql, table))?;
        Ok(publication)
    }

    /// Returns the durable position from which the slot is read. If some tables are not among those of the position,
    /// it also returns the start of a new slot, whose snapshot is for them.
    pub(super) fn position(
        &mut self,
        options: &Options,
        publication: &Publication,
        out: &mut Emitter<'_>,
    ) -> Result<(Progress, Option<SlotStart>), ConnectorError> {
        let (mut progress, mut start) = match self.resumed.take() {
            Some(resumed) => (resumed, None),
            None => self.claim_slot(options, publication, out)?,
        };
        let known = std::mem::take(&mut progress.tables);
        for table in &self.tables {
            let is_replaced = known.iter().any(|known| known.name == table.id.name && *known != table.id);
            if options.snapshot == Snapshot::Never && is_replaced {
                return Err(ConnectorError::fatal(format!(
                    "changes of {} are missing, because the table was replaced or was out of the publication; \
                     set `snapshot` to initial, or start the pipeline once without the table to accept the gap",
                    table.name
                )));
            }
            progress
                .tables
                .extend((options.snapshot == Snapshot::Never || known.contains(&table.id)).then_some(table.id));
        }
        out.commit(progress.encode())?;
        if progress.tables.len() == self.tables.len() {
            start = None;
        } else if start.is_none() {
            slot::check_room(&mut self.sql)?;
            let process = single(self.replication.query("SELECT pg_backend_pid()")?);
            start =
                Some(slot::create(&mut self.replication, &format!("headwater_snapshot_{}", process.text(0)), true)?);
        }
        Ok((progress, start))
    }

    /// Gets a slot for a pipeline that has no changes to continue.
    fn claim_slot(
        &mut self,
        options: &Options,
        publication: &Publication,
        out: &mut Emitter<'_>,
    ) -> Result<(Progress, Option<SlotStart>), ConnectorError> {
        let (server, publication, name) = (self.server, publication.oid, &self.slot_name);
        let at = |lsn: Lsn, claim| Progress { server, lsn, claim, publication, slot: name.clone(), tables: Vec::new() };
        if let Some(slot) = &self.slot {
            slot.check_idle()?;
            if options.snapshot == Snapshot::Never {
                return Ok((
                    at(slot.confirmed, if self.owns_slot { SlotClaim::Created } else { SlotClaim::Borrowed }),
                    None,
                ));
            }
            // The slot's snapshot has ended with the session that created it.
            slot::drop_slot(&mut self.sql, name)?;
        }
        // After a kill between here and the next checkpoint, the pipeline must recognise the slot as its own.
        out.commit(at(slot::identify(&mut self.replication)?.1, SlotClaim::Requested).encode())?;
        match slot::create(&mut self.replication, name, false) {
            Ok(start) => Ok((at(start.lsn, SlotClaim::Created), Some(start))),
            Err(error) => {
                // The server has refused, so a slot with this name is somebody else's.
                if matches!(error, PostgresError::Server { .. }) {
                    out.commit(Checkpoint::default())?;
                }
                Err(error.into())
            }
        }
    }
}

/// Adds the remedy to the error of a replication connection, if the role lacks the attribute. It is not checked first,
/// because hosted servers grant the right in other ways.
fn explain_refusal(sql: &mut Connection, error: ConnectorError) -> ConnectorError {
    let query = "SELECT oid::regrole FROM pg_roles WHERE rolname = session_user AND NOT (rolreplication OR rolsuper)";
    match (error, sql.query(query).unwrap_or_default().pop()) {
        (ConnectorError::Fatal(text), Some(role)) => {
            ConnectorError::fatal(format!("{text}: run ALTER ROLE {} REPLICATION", role.text(0)))
        }
        (error, _) => error,
    }
}

/// Drops the slot and the publication, as far as the pipeline has created them.
pub(super) fn remove(options: &Options, pipeline: &str, last: Option<&Progress>) -> Result<(), ConnectorError> {
    let name = last.map_or_else(|| options.slot(pipeline), |last| last.slot.clone());
    let mut sql = options.connect(Mode::Sql, None)?;
    let Some(slot) = Slot::read(&mut sql, &name)? else {
        if last.is_some_and(|last| last.claim == SlotClaim::Created) {
            event!(
                target: "headwater::connect",
                WARN,
                "the server does not have the pipeline's slot; if another server has it, run pg_drop_replication_slot there",
                slot = name.as_str()
            );
        }
        return publication::drop_own(&mut sql, &name);
    };
    let Some(last) = last else { return Ok(()) };
    let is_same_server = slot::identify(&mut options.connect(Mode::Replication, None)?)?.0.system == last.server.system;
    if is_same_server && slot.was_created_by(last) {
        slot::drop_slot(&mut sql, &name)?;
        publication::drop_own(&mut sql, &name)?;
    } else if is_same_server && last.claim == SlotClaim::Created {
        // Without its checkpoint, the pipeline could never drop the slot.
        slot.check_usable()?;
    }
    Ok(())
}
