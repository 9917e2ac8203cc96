//! The tasks of a node, or of a visitor: where they run, and how they end.

use std::future::Future;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;

use crate::error::{Error, Result};
use crate::group::inquiry::{Findings, Inquiry};
use crate::group::post::Post;
use crate::network::cluster::carrier::{Courier, carry, inquire};
use crate::ring::Notify;
use crate::sync::plain::Mutex;
use crate::time::Deadline;

/// What runs for a broker of a cluster. Everything ends with it.
#[derive(Debug)]
pub(crate) struct Crew {
    tasks: Mutex<JoinSet<()>>,
    handle: Handle,
    /// `None` where that is another's.
    runtime: Mutex<Option<Runtime>>,
    /// Of the consumers of this broker that are members of groups.
    posts: Mutex<Vec<Weak<Post>>>,
}

/// What was found, and news of it.
type Found = (OnceLock<Result<Findings>>, Notify);

/// Who is to find it. Where it ends before, whoever waits is told that.
struct Finder(Arc<Found>);

impl Finder {
    fn tell(&self, found: Result<Findings>) {
        // The first word counts.
        let _ = self.0.0.set(found);
        self.0.1.notify_all();
    }
}

impl Drop for Finder {
    fn drop(&mut self) {
        self.tell(Err(Error::Closed { what: "the broker" }));
    }
}

/// A runtime of its own.
///
/// # Errors
/// [`Error::Listen`] if the system gives no threads.
pub(crate) fn runtime(address: &str) -> Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut builder = Builder::new_multi_thread();
    // Half of the cores: a decision is many short steps, and each that wakes another thread costs more than it does.
    let built = builder.worker_threads((cores / 2).clamp(1, 4)).thread_name("headwater-cluster").enable_all().build();
    built.map_err(|source| Error::Listen { address: address.into(), source: Arc::new(source) })
}

impl Crew {
    /// Nobody yet, on the current runtime.
    pub(crate) fn new() -> Self {
        let (tasks, runtime, posts) = Default::default();
        Self { tasks, handle: Handle::current(), runtime, posts }
    }

    /// Has the runtime end with the tasks.
    pub(crate) fn own(&self, runtime: Runtime) {
        self.runtime.lock().replace(runtime);
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn_on(task, &self.handle);
    }

    /// Has somebody speak for a consumer.
    pub(crate) fn carry(&self, courier: &Arc<impl Courier>, post: Arc<Post>) {
        {
            let mut posts = self.posts.lock();
            posts.retain(|post| post.strong_count() > 0);
            posts.push(Arc::downgrade(&post));
        }
        self.spawn(carry(Arc::clone(courier), post));
    }

    /// Has whoever coordinates look into something, and waits for it as a thread.
    ///
    /// # Errors
    /// As [`inquire`]; [`Error::Closed`].
    pub(crate) fn ask(&self, courier: &Arc<impl Courier>, inquiry: Inquiry) -> Result<Findings> {
        let found: Arc<Found> = Arc::new((OnceLock::new(), Notify::new()));
        let (courier, theirs) = (Arc::clone(courier), Finder(Arc::clone(&found)));
        self.spawn(async move { theirs.tell(inquire(&courier, inquiry).await) });
        found.1.wait(Deadline::never(), || found.0.get().cloned()).expect("there is no deadline")
    }

    /// Has the members of groups leave, so that others need not wait until they are missed.
    pub(crate) fn leave_groups(&self) {
        self.posts.lock().iter().filter_map(Weak::upgrade).for_each(|post| post.leave());
    }

    /// Ends all that runs, once; `before` is what is to be done first, on the runtime if that is its own.
    pub(crate) fn end(&self, patience: Duration, before: impl FnOnce(Option<&Runtime>)) -> bool {
        if self.tasks.lock().is_empty() {
            return false;
        }
        let runtime = self.runtime.lock().take();
        before(runtime.as_ref());
        drop(std::mem::take(&mut *self.tasks.lock()));
        if let Some(runtime) = runtime {
            runtime.shutdown_timeout(patience);
        }
        true
    }
}
