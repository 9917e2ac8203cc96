//! The async methods that open a broker and administer its topics, ACLs and quotas. Each runs its blocking form on the blocking pool.

use std::ops::Range;
use std::path::Path;

use crate::broker::auth::acl::Acl;
use crate::broker::auth::quota::{Quota, QuotaEntity};
use crate::broker::backup::BackupReport;
use crate::broker::builder::BrokerBuilder;
use crate::broker::handle::Broker;
use crate::broker::state_store::acls::Acls;
use crate::broker::state_store::quotas::Quotas;
use crate::broker::topic::builder::TopicBuilder;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::maintenance::HousekeepingReport;
use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::types::{Offset, PartitionId, TopicName};
use crate::platform::blocking::Threads;

impl BrokerBuilder {
    /// Opens the broker asynchronously; see [`open`](Self::open). If the future is cancelled, opening continues in the
    /// background and the broker is then dropped. Until then, the directory stays locked.
    ///
    /// # Errors
    /// Returns the same errors as [`open`](Self::open).
    pub async fn open_async(self) -> Result<Broker> {
        self.threads().unblock(move || self.open()).await
    }
}

impl Broker {
    /// Async form of [`topics`](Self::topics).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn topics_async(&self) -> Result<Vec<TopicName>> {
        self.admin_threads().unblock_with(self, Self::topics).await
    }

    /// Opens the broker in the directory `path` asynchronously; see [`open`](Self::open). If the future is cancelled,
    /// opening continues in the background and the broker is then dropped. Until then, the directory stays locked.
    ///
    /// ```
    /// use headwater::{Broker, Record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// # let dir = tempfile::tempdir()?;
    /// let broker = Broker::open_async(dir.path()).await?;
    /// let orders = broker.topic("orders").open_or_create_async().await?;
    /// orders.producer()?.send_async(Record::new("paid 19.90")).await?;
    /// broker.close_async().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`open`](Self::open).
    pub async fn open_async(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref().to_path_buf();
        Threads::ALLOWED.unblock(move || Self::open(path)).await
    }

    /// Deletes a topic asynchronously; see [`delete_topic`](Self::delete_topic). If the future is cancelled, the call
    /// continues in the background.
    ///
    /// # Errors
    /// Returns the same errors as [`delete_topic`](Self::delete_topic).
    pub async fn delete_topic_async(&self, name: &str) -> Result<()> {
        let (broker, name) = (self.clone(), name.to_owned());
        self.admin_threads().unblock(move || broker.delete_topic(&name)).await
    }

    /// Runs housekeeping asynchronously; see [`housekeep`](Self::housekeep). If the future is cancelled, the call
    /// continues in the background.
    ///
    /// # Errors
    /// Returns the same errors as [`housekeep`](Self::housekeep).
    pub async fn housekeep_async(&self) -> Result<HousekeepingReport> {
        let broker = self.clone();
        self.admin_threads().unblock(move || broker.housekeep()).await
    }

    /// Writes a backup asynchronously; see [`backup`](Self::backup). If the future is cancelled, the call continues in
    /// the background.
    ///
    /// # Errors
    /// Returns the same errors as [`backup`](Self::backup).
    pub async fn backup_async(&self, target: impl AsRef<Path>) -> Result<BackupReport> {
        let (broker, target) = (self.clone(), target.as_ref().to_path_buf());
        Threads::ALLOWED.unblock(move || broker.backup(target)).await
    }
}

impl TopicBuilder {
    fn admin_threads(&self) -> Threads {
        self.registry().context().admin_threads()
    }

    /// Creates the topic asynchronously; see [`create`](Self::create). If the future is cancelled, the call continues
    /// in the background.
    ///
    /// # Errors
    /// Returns the same errors as [`create`](Self::create).
    pub async fn create_async(self) -> Result<Topic> {
        self.admin_threads().unblock(move || self.create()).await
    }

    /// Opens the topic asynchronously; see [`open`](Self::open). If the future is cancelled, the call continues in the
    /// background.
    ///
    /// # Errors
    /// Returns the same errors as [`open`](Self::open).
    pub async fn open_async(self) -> Result<Topic> {
        self.admin_threads().unblock(move || self.open()).await
    }

    /// Opens or creates the topic asynchronously; see [`open_or_create`](Self::open_or_create). If the future is
    /// cancelled, the call continues in the background.
    ///
    /// # Errors
    /// Returns the same errors as [`open_or_create`](Self::open_or_create).
    pub async fn open_or_create_async(self) -> Result<Topic> {
        self.admin_threads().unblock(move || self.open_or_create()).await
    }

    /// Opens or creates the topic, and checks its settings, asynchronously; see
    /// [`open_or_create_strict`](Self::open_or_create_strict). If the future is cancelled, the call continues in the
    /// background.
    ///
    /// # Errors
    /// Returns the same errors as [`open_or_create_strict`](Self::open_or_create_strict).
    pub async fn open_or_create_strict_async(self) -> Result<Topic> {
        self.admin_threads().unblock(move || self.open_or_create_strict()).await
    }

    /// Creates or alters the topic asynchronously; see [`create_or_alter`](Self::create_or_alter). If the future is
    /// cancelled, the call continues in the background.
    ///
    /// # Errors
    /// Returns the same errors as [`create_or_alter`](Self::create_or_alter).
    pub async fn create_or_alter_async(self) -> Result<Topic> {
        self.admin_threads().unblock(move || self.create_or_alter()).await
    }
}

impl Topic {
    /// Async form of [`offsets`](Self::offsets).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn offsets_async(&self, partition: PartitionId) -> Result<Range<Offset>> {
        self.context().admin_threads().unblock_with(self, move |topic| topic.offsets(partition)).await
    }

    /// Changes the topic's configuration asynchronously; see [`alter`](Self::alter). `change` may run on another thread.
    /// If the future is cancelled, the call continues in the background.
    ///
    /// # Errors
    /// Returns the same errors as [`alter`](Self::alter).
    pub async fn alter_async(&self, change: impl FnMut(&mut TopicConfig) + Send + 'static) -> Result<()> {
        let topic = self.clone();
        self.context().admin_threads().unblock(move || topic.alter(change)).await
    }

    /// Async form of [`config`](Self::config).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn config_async(&self) -> Result<std::sync::Arc<TopicConfig>> {
        self.context().admin_threads().unblock_with(self, Self::config).await
    }

    /// Deletes a partition's oldest records asynchronously; see [`delete_records_before`](Self::delete_records_before).
    /// If the future is cancelled, the call continues in the background.
    ///
    /// # Errors
    /// Returns the same errors as [`delete_records_before`](Self::delete_records_before).
    pub async fn delete_records_before_async(&self, partition: PartitionId, offset: Offset) -> Result<Offset> {
        let topic = self.clone();
        self.context().admin_threads().unblock(move || topic.delete_records_before(partition, offset)).await
    }
}

/// The async forms. A change goes on in the background if its future is cancelled.
impl Acls {
    /// Async form of [`list`](Self::list).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn list_async(&self) -> Result<Vec<Acl>> {
        self.admin_threads().unblock_with(self, Self::list).await
    }

    /// Async form of [`add`](Self::add).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn add_async(&self, acls: impl IntoIterator<Item = Acl>) -> Result<()> {
        let acls = Vec::from_iter(acls);
        self.admin_threads().unblock_with(self, move |this| this.add(acls)).await
    }

    /// Async form of [`remove`](Self::remove).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn remove_async(&self, which: impl Fn(&Acl) -> bool + Send + 'static) -> Result<Vec<Acl>> {
        self.admin_threads().unblock_with(self, move |this| this.remove(which)).await
    }
}

/// The async forms. A change goes on in the background if its future is cancelled.
impl Quotas {
    /// Async form of [`list`](Self::list).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn list_async(&self) -> Result<Vec<(QuotaEntity, Quota)>> {
        self.admin_threads().unblock_with(self, Self::list).await
    }

    /// Async form of [`set`](Self::set).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn set_async(&self, entity: QuotaEntity, quota: Quota) -> Result<()> {
        self.admin_threads().unblock_with(self, move |this| this.set(entity, quota)).await
    }
}
