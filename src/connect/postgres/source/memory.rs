//! Keeps the notes about excluded columns when a pipeline is reset or dropped.
//!
//! A new start would otherwise find a renamed column under a name that no entry has, and copy it.

use crate::connect::runtime::admin::{lasting_state, set_lasting_state};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::table_state::{ExclusionNotes, SourceNotes};

/// The copy of a checkpoint's notes that outlasts the checkpoint.
#[derive(Default)]
pub(super) struct Memory(ExclusionNotes);

impl Memory {
    pub(super) fn load(context: &Context) -> Result<Self, ConnectorError> {
        let stored = lasting_state(&context.ownership)?;
        Ok(Self(stored.map(|stored| SourceNotes::split(&stored).0.exclusions).unwrap_or_default()))
    }

    pub(super) fn notes(&self) -> &ExclusionNotes {
        &self.0
    }

    /// Stores `exclusions` if they have changed, and blocks until they are durable.
    pub(super) fn save(&mut self, context: &Context, exclusions: &ExclusionNotes) -> Result<(), ConnectorError> {
        if self.0 == *exclusions || self.0.is_empty() && exclusions.is_empty() {
            return Ok(());
        }
        let mut notes = SourceNotes::default();
        notes.exclusions.clone_from(exclusions);
        set_lasting_state(&context.ownership, (!exclusions.is_empty()).then(|| notes.join(Vec::new())))?;
        self.0 = notes.exclusions;
        Ok(())
    }
}
