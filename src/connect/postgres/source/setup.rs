//! Checks the server against the options and the checkpoint, and then creates the publication and the slot.

use std::collections::HashSet;
use std::time::Duration;

use crate::connect::postgres::connection::{Connection, Mode};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::source::catalog::Catalog;
use crate::connect::postgres::source::checkpoint::{Anchor, Progress, ServerId, SlotClaim};
use crate::connect::postgres::source::options::{Options, Snapshot};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::publication::{self, Publication};
use crate::connect::postgres::source::row::Fields;
use crate::connect::postgres::source::slot::{self, Lifetime, START_OVER, Slot, SlotStart};
use crate::connect::postgres::source::{exclusion, history};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::sql::memory::Memory;
use crate::connect::sql::table_state::{ExclusionNotes, SourceNotes, TableState};
use crate::platform::time::Deadline;

/// The result of the checks, which change nothing.
pub(super) struct Setup {
    /// The options, with the one server that the session uses.
    pub(super) options: Options,
    pub(super) memory: Memory,
    /// What earlier sessions have found out about the excluded columns.
    exclusions: ExclusionNotes,
    pub(super) sql: Connection,
    pub(super) replication: Connection,
    pub(super) catalog: Catalog,
    pub(super) server: ServerId,
    is_standby: bool,
    slot_name: String,
    publication_name: String,
    slot: Option<Slot>,
    /// The checkpoint, if the changes must continue without a gap.
    resumed: Option<Progress>,
    /// The checksums of the names of earlier tables. A first snapshot may no longer find them all.
    stored_names: Vec<u32>,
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
        let (options, mut sql) = options.choose_server(&slot_name, stored.is_some(), context)?;
        let is_standby = slot::check_server(&mut sql)?;
        context.iter().for_each(|context| context.control.warn(sql.untested_version()));
        let mut replication =
            options.connect(Mode::Replication, context).map_err(|error| explain_refusal(&mut sql, error))?;
        let (server, _) = slot::identify(&mut replication)?;
        let (slot, existing) =
            (Slot::read(&mut sql, &slot_name)?, Publication::read(&mut sql, &publication_name, &slot_name)?);

        if let Some(stored) = &stored {
            history::check_system(stored, server)?;
            if stored.slot != slot_name {
                let slot = &stored.slot;
                return Err(ConnectorError::fatal(format!(
                    "the pipeline uses the slot {slot}; set `slot` to that, or, {START_OVER}"
                )));
            }
        }
        let memory = context.map(Memory::load).transpose()?.unwrap_or_default();
        let noted = stored.as_ref().map(|stored| &stored.notes.exclusions).filter(|noted| !noted.is_empty());
        let exclusions =
            exclusion::recall(noted.unwrap_or(&memory.0.exclusions).clone(), &options.exclusions()?, server.system);
        let owns_slot = slot.as_ref().zip(stored.as_ref()).is_some_and(|(slot, stored)| slot.was_created_by(stored));
        // The rest of a first snapshot needs the slot, and a temporary one beside it. Without them, it starts again.
        let starts_again = options.snapshot == Snapshot::Initial
            && stored.as_ref().is_some_and(Progress::is_in_first_snapshot)
            && (slot.as_ref().is_none_or(|slot| slot.is_invalidated) || !slot::has_room(&mut sql)?);
        let names = stored.iter().flat_map(|it| it.tables.iter().map(|table| table.name).chain(it.notes.gone()));
        let stored_names = names.chain(memory.tables()).collect();
        let resumed = stored.filter(|stored| stored.has_started && !starts_again);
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

        // A checkpoint may have no notes. Its restart is not a first read.
        let known = match exclusions.is_empty() && resumed.is_some() {
            true => &exclusion::presume_known(&options.exclusions()?, &options.selectors()?, server.system),
            false => &exclusions,
        };
        let catalog = Catalog::read(&mut sql, &options, pipeline, known)?;
        if resumed.is_none() {
            check_listed_tables(&options, &catalog)?;
        }
        Ok(Self {
            options,
            memory,
            exclusions,
            sql,
            replication,
            catalog,
            server,
            is_standby,
            slot_name,
            publication_name,
            slot,
            resumed,
            stored_names,
            owns_slot,
        })
    }

    /// Returns the position that the slot had at the inspection, or zero.
    pub(super) fn confirmed(&self) -> Lsn {
        self.slot.as_ref().map(|slot| slot.confirmed).unwrap_or_default()
    }

    /// Returns the durable position from which the slot is read. For a new slot, it also returns the slot's start, whose
    /// snapshot is for all tables.
    pub(super) fn position(
        &mut self,
        options: &Options,
        out: &mut Emitter<'_>,
    ) -> Result<(Progress, Option<SlotStart>), ConnectorError> {
        if let Some(mut resumed) = self.resumed.take() {
            resumed.notes.exclusions.clone_from(&self.exclusions);
            return Ok((resumed, None));
        }
        let publication = self.publish(options, out.context().pipeline())?;
        let (progress, start) = self.claim_slot(options, publication, out)?;
        Ok((progress, start.filter(|_| options.snapshot == Snapshot::Initial)))
    }

    /// Brings the publication in line with the tables, and returns its OID. It must exist before the slot does.
    fn publish(&mut self, options: &Options, pipeline: &str) -> Result<u32, ConnectorError> {
        let sql = &mut self.sql;
        let name = &self.publication_name;
        let change = self.catalog.publication_change();
        if self.catalog.publication.is_none() {
            publication::create(sql, name, &self.slot_name)?;
        }
        if self.catalog.publication.is_none() || !change.is_empty() {
            // The statements wait for locks on the tables. If one is refused, the session tries it again and reports it.
            sql.set_timeout(None);
            publication::alter(sql, name, &change, "0")?;
            sql.set_timeout(Some(options.timeout));
            self.catalog = Catalog::read(sql, options, pipeline, &self.catalog.exclusions)?;
        }
        let oid = self.catalog.publication.as_ref().map(|publication| publication.oid);
        oid.ok_or_else(|| ConnectorError::retry(format!("the publication {name} was dropped")))
    }

    /// Gets a slot for a pipeline that has no changes to continue.
    fn claim_slot(
        &mut self,
        options: &Options,
        publication: u32,
        out: &mut Emitter<'_>,
    ) -> Result<(Progress, Option<SlotStart>), ConnectorError> {
        let (server, name) = (self.server, &self.slot_name);
        let mut notes = SourceNotes::default();
        notes.exclusions.clone_from(&self.exclusions);
        let present = self.catalog.tables.iter().chain(&self.catalog.unpublished);
        let present = HashSet::<u32>::from_iter(present.map(|table| table.name.checksum()));
        self.stored_names.iter().filter(|it| !present.contains(it)).for_each(|it| notes.set(*it, TableState::Gone));
        let at = |lsn: Lsn, claim| Progress {
            server,
            lsn,
            anchor: Anchor { lsn, transaction: None },
            claim,
            publication,
            slot: name.clone(),
            has_started: false,
            newest_oid: u32::MAX,
            read_at: Lsn(0),
            tables: Vec::new(),
            notes: notes.clone(),
        };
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
        let has_failover = self.sql.server_version() >= 17 && !self.is_standby;
        slot::request(&mut self.replication, name, if has_failover { Lifetime::Failover } else { Lifetime::Server })?;
        let context = out.context().clone();
        let slow = Deadline::after(slot::SLOW_CREATION);
        while !context.is_stopping() && !self.replication.has_reply(Duration::from_millis(100))? {
            context.control.set_problems("export", slow.left().is_none().then(|| slot::describe_wait(self.is_standby)));
        }
        let created = slot::await_start(&mut self.replication);
        context.control.set_problems("export", []);
        match created {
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

/// Refuses to begin a pipeline without a table that its options name. Once it runs, such a table only raises a warning.
fn check_listed_tables(options: &Options, catalog: &Catalog) -> Result<(), ConnectorError> {
    let has_nothing = catalog.publication.is_none() && catalog.unpublished.is_empty();
    let refused =
        catalog.refusals.iter().find(|refusal| refusal.is_listed || has_nothing).map(|refusal| &refusal.reason);
    let read = catalog.tables.iter().chain(&catalog.unpublished);
    let mut read = read.filter(|table| table.is_listed && options.snapshot == Snapshot::Initial);
    refused
        .or(read.find_map(|table| table.unreadable.as_ref()))
        .map_or(Ok(()), |reason| Err(ConnectorError::fatal(reason)))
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
    let (options, mut sql) = options.choose_server(&name, last.is_some(), None)?;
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
