//! Listing and deleting the names of a topic's idempotent producers.

use crate::broker::auth::resource::Operation;
use crate::broker::topic::handle::Topic;
use crate::common::error::{Error, Result};
use crate::common::types::{PIPELINE_GROUP_PREFIX, check_name};

impl Topic {
    /// Returns the names of this topic's [idempotent producers](crate::IdempotentProducer), sorted.
    ///
    /// # Errors
    /// [`Error::Denied`] without `Describe` on the topic, [`Error::TopicDeleted`], [`Error::Closed`], [`Error::Io`], or
    /// [`Error::Unsupported`] on a remote broker that is not Headwater.
    pub fn producer_names(&self) -> Result<Vec<String>> {
        self.caller().check(Operation::Describe, &self.resource())?;
        self.check_open()?;
        match self.context().role().remote() {
            Some(remote) => remote.producer_names(self.id()),
            None => self.context().producer_ids.names(self.id()),
        }
    }

    /// Deletes the name of an [idempotent producer](crate::IdempotentProducer) with its sequence numbers, and returns whether it
    /// existed. Blocks for one fsync. The records stay.
    ///
    /// A new producer with this name starts from nothing, so it stores a resent record again. Stop the old producer first. If it
    /// still runs, it gets [`Error::ProducerFenced`] for at least a day, unless the broker restarts.
    ///
    /// ```
    /// # let orders = headwater::Broker::in_memory()?.topic("orders").create()?;
    /// orders.producer_builder().build_idempotent("monday.csv")?.produce(0, headwater::Record::new("paid"))?;
    /// assert!(orders.delete_producer_name("monday.csv")?);
    /// assert!(orders.producer_names()?.is_empty());
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// - Those of [`producer_names`](Self::producer_names), [`Error::InvalidName`] and [`Error::StorageFull`].
    /// - [`Error::Denied`] without `Delete` on the topic.
    /// - [`Error::Unsupported`] for the name of a pipeline.
    pub fn delete_producer_name(&self, name: &str) -> Result<bool> {
        check_name("producer name", name)?;
        self.caller().check(Operation::Delete, &self.resource())?;
        self.check_open()?;
        let role = self.context().role();
        if let Some(remote) = role.remote() {
            return remote.delete_producer_name(self.id(), name);
        }
        if name.starts_with(PIPELINE_GROUP_PREFIX) {
            return Err(Error::Unsupported {
                what: format!("{name} belongs to a pipeline, which would store records twice"),
            });
        }
        // The table goes first. A name without its sequence numbers would store records twice.
        let deleted = self.context().producer_ids.delete(self.id(), name)?;
        (0..self.partition_count()).try_for_each(|number| self.partition(number)?.delete_producer(&deleted))?;
        Ok(!deleted.ids.is_empty())
    }

    /// Async form of [`producer_names`](Self::producer_names).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn producer_names_async(&self) -> Result<Vec<String>> {
        self.context().admin_threads().unblock_with(self, Self::producer_names).await
    }

    /// Async form of [`delete_producer_name`](Self::delete_producer_name).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn delete_producer_name_async(&self, name: &str) -> Result<bool> {
        let name = name.to_owned();
        self.context().admin_threads().unblock_with(self, move |topic| topic.delete_producer_name(&name)).await
    }
}
