//! A map with one value per type, through which upper layers attach their state and services to a broker.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use crate::platform::blocking::Threads;
use crate::platform::runtime_thread;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;

/// A background service that stops with the broker.
pub(crate) trait BrokerService: Any + Send + Sync {
    /// Lets the service finish its work while the broker is still open, and blocks until then or until `deadline`.
    /// Called before a blocking close.
    fn drain(&self, _deadline: Deadline) {}
    /// Returns whether an async close drains the service too.
    fn always_drains(&self) -> bool {
        false
    }
    /// Returns whether the service may have data that is lost unless it is [saved](Self::save) before the broker closes.
    fn needs_saving(&self) -> bool {
        false
    }
    /// Writes that data, and blocks for as long as that takes.
    fn save(&self) {}
    /// Lets the service finish its work when the last clone of the broker is dropped, before any service is stopped.
    fn before_drop(&self) {}
    /// Signals the service to stop. Called when the broker starts to close, and when its last clone is dropped. It must
    /// not block.
    fn end(&self);
    /// Waits until the service has finished writing to partitions. Called when a cluster node closes, after producers
    /// have submitted their pending batches and before any partition is closed.
    fn settle(&self) {}
    /// Waits briefly until the service has stopped. Called after the broker has closed or was dropped.
    fn wait_ended(&self);
    /// Returns whether stopping may wait for other hosts or for the application, so that an async close needs a thread for it.
    fn stops_slowly(&self) -> bool {
        false
    }
}

/// The services of upper layers that every broker runs from its start. The module `services` implements this for `Broker`.
pub(crate) trait UpperServices {
    /// Starts the services that finish what the last process has left open. Called before any housekeeping.
    fn start_recovering_services(&self, is_node: bool);
    /// Stores the acks that a killed process has left outside the topics. Called on a standalone broker before any append.
    fn store_left_acks(&self) -> crate::common::error::Result<()>;
    /// Stores the acks that are outside the topics now, so that a backup has them.
    fn store_pending_acks(&self);
    /// Registers the erasers, which run after that of the broker layer.
    fn add_upper_erasers(&self, is_node: bool);
}

/// A map with at most one value of each type. Values that are services are stopped when the map is dropped.
///
/// A value is created under the map's lock, so its constructor must not use the same map.
#[derive(Default)]
pub(crate) struct Extensions {
    all: Mutex<Vec<Extension>>,
    /// Set once a close has asked for the services that need saving.
    is_saving: OnceLock<()>,
}

struct Extension {
    value: Arc<dyn Any + Send + Sync>,
    /// A second reference to `value`, set if the value is a service that must be stopped.
    service: Option<Arc<dyn BrokerService>>,
    /// Set if the service may outlive the map.
    guard: Option<Arc<ServiceGuard>>,
}

/// A guard that stops a service when it is dropped.
pub(crate) struct ServiceGuard(Arc<dyn BrokerService>, Threads);

impl Drop for ServiceGuard {
    fn drop(&mut self) {
        self.0.end();
        let service = Arc::clone(&self.0);
        self.1.finish_drop(move || service.wait_ended());
    }
}

impl Extensions {
    /// Returns the value of type `T`, creating it on the first call.
    pub(crate) fn get_or_insert<T: Any + Send + Sync>(&self, create: impl FnOnce() -> T) -> Arc<T> {
        self.entry(create, |_| None)
    }

    /// Returns the service of type `T`, starting it on the first call.
    pub(crate) fn get_or_start<T: BrokerService>(&self, start: impl FnOnce() -> T) -> Arc<T> {
        self.entry(start, |value| Some(Arc::clone(value) as _))
    }

    /// Adds a service that keeps running until both the map and the returned guard are dropped.
    #[cfg(feature = "client")]
    pub(crate) fn insert_guarded<T: BrokerService>(&self, service: T, threads: Threads) -> (Arc<T>, Arc<ServiceGuard>) {
        crate::storage::mmap::wait_for_drops_at_exit();
        let value = Arc::new(service);
        let guard = Arc::new(ServiceGuard(Arc::clone(&value) as _, threads));
        let service = Some(Arc::clone(&guard.0));
        self.all.lock().push(Extension { value: Arc::clone(&value) as _, service, guard: Some(Arc::clone(&guard)) });
        (value, guard)
    }

    /// Returns whether a close has [begun to save](Self::begin_saving). A service that gets new data checks this afterwards.
    #[cfg(feature = "queues")]
    pub(crate) fn is_saving(&self) -> bool {
        self.is_saving.get().is_some()
    }

    pub(crate) fn get<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        find(&self.all.lock())
    }

    /// Returns all services, in the order in which they were started.
    pub(crate) fn services(&self) -> Vec<Arc<dyn BrokerService>> {
        self.all.lock().iter().filter_map(|extension| extension.service.clone()).collect()
    }

    /// Returns the services that [need saving](BrokerService::needs_saving) for a close.
    pub(crate) fn begin_saving(&self) -> Vec<Arc<dyn BrokerService>> {
        self.is_saving.get_or_init(|| ());
        self.services().into_iter().filter(|service| service.needs_saving()).collect()
    }

    /// Signals all services to stop, without waiting for them.
    pub(crate) fn stop_services(&self) {
        self.services().iter().for_each(|service| service.end());
    }

    fn entry<T: Any + Send + Sync>(
        &self,
        create: impl FnOnce() -> T,
        service: impl FnOnce(&Arc<T>) -> Option<Arc<dyn BrokerService>>,
    ) -> Arc<T> {
        let mut all = self.all.lock();
        find(&all).unwrap_or_else(|| {
            let value = Arc::new(create());
            all.push(Extension { service: service(&value), value: Arc::clone(&value) as _, guard: None });
            value
        })
    }
}

fn find<T: Any + Send + Sync>(all: &[Extension]) -> Option<Arc<T>> {
    let extension = all.iter().find(|extension| extension.value.is::<T>())?;
    Arc::clone(&extension.value).downcast().ok()
}

impl std::fmt::Debug for Extensions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Extensions").finish_non_exhaustive()
    }
}

impl Drop for Extensions {
    /// Stops the background services and waits briefly for them, so that an application can drop a broker and reopen
    /// its directory without finding it locked.
    fn drop(&mut self) {
        // Guarded services stop last, because the others may need them until they have stopped.
        let _guarded: Vec<_> = self.all.lock().extract_if(.., |extension| extension.guard.is_some()).collect();
        self.services().iter().for_each(|service| service.before_drop());
        self.stop_services();
        self.services().iter().for_each(|service| runtime_thread::blocking(|| service.wait_ended()));
    }
}
