//! The closures that change or drop a pipeline's records.

use crate::common::record::OwnedRecord;
#[cfg(any(feature = "postgres", feature = "files"))]
use crate::connect::runtime::kept_text::KeptText;

/// The error of a [transform](crate::connect::SinkBuilder::transform). It makes the record a bad record.
pub type TransformError = Box<dyn std::error::Error + Send + Sync>;

type Transform = Box<dyn FnMut(&str, OwnedRecord) -> Result<Option<OwnedRecord>, TransformError> + Send>;

/// The transforms of a pipeline, in the order in which they apply.
#[derive(Default)]
pub(in crate::connect) struct Transforms(pub(in crate::connect) Vec<Transform>);

impl Transforms {
    pub(in crate::connect) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the transformed record of `topic`, or `None` if a transform has dropped it.
    ///
    /// # Errors
    /// The reason why the record is a bad record.
    pub(in crate::connect) fn apply(
        &mut self,
        topic: &str,
        mut record: OwnedRecord,
    ) -> Result<Option<OwnedRecord>, String> {
        #[cfg(any(feature = "postgres", feature = "files"))]
        let kept = KeptText::of(&record);
        for transform in &mut self.0 {
            match transform(topic, record) {
                Ok(Some(next)) => record = next,
                Ok(None) => return Ok(None),
                Err(error) => return Err(format!("the transform failed: {error}")),
            }
        }
        #[cfg(any(feature = "postgres", feature = "files"))]
        if let Some(kept) = kept {
            kept.follow(&mut record);
        }
        Ok(Some(record))
    }
}
