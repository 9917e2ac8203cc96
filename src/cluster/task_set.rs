//! The tasks of a node, or of a visitor: where they run, and how they end.

use std::future::Future;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

use crate::broker::group::remote::admin_messages::{Findings, Inquiry};
use crate::broker::group::remote::client::Post;
use crate::cluster::group_forwarder::{Carried, Courier, carry, inquire};
use crate::cluster::router::Routes;
use crate::common::error::{Error, Result};
use crate::net::task::Tasks;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// What runs for a broker of a cluster. Everything ends with it.
#[derive(Debug)]
pub(crate) struct Crew {
    tasks: Tasks,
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

/// Makes a runtime of its own, and waits until something has started there.
///
/// # Errors
/// Those of `starting`; [`Error::Listen`] if the system gives no threads.
pub(crate) fn start<T: Send>(address: &str, starting: impl Future<Output = Result<T>> + Send) -> Result<(T, Runtime)> {
    outside_of_tasks(|| {
        let runtime = runtime(address)?;
        Ok((runtime.block_on(starting)?, runtime))
    })
}

/// Does what tokio refuses, with a panic, in a task: the program may have a runtime too.
fn outside_of_tasks<R: Send>(work: impl FnOnce() -> R + Send) -> R {
    if Handle::try_current().is_err() {
        return work();
    }
    std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Ends a runtime whose tasks were told to. One that has waited for the disk goes on to its next `await`, and would panic
/// there if the timers were gone.
fn wind_up(runtime: Runtime, routes: &Routes, patience: Duration) {
    let late = Deadline::after(patience);
    while runtime.metrics().num_alive_tasks() > 0 && late.left().is_some() {
        routes.hang_up();
        // Nobody tells of the last one's end.
        std::thread::park_timeout(Duration::from_millis(1));
    }
    runtime.shutdown_timeout(patience);
}

fn runtime(address: &str) -> Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut builder = Builder::new_multi_thread();
    // Half of the cores: a decision is many short steps, and each that wakes another thread costs more than it does.
    let built = builder.worker_threads((cores / 2).clamp(1, 4)).thread_name("headwater-cluster").enable_all().build();
    built.map_err(|source| Error::Listen { address: address.into(), source: Arc::new(source) })
}

impl Crew {
    /// Nobody yet, on the current runtime.
    pub(crate) fn new() -> Self {
        Self { tasks: Tasks::new(), runtime: Mutex::default(), posts: Mutex::default() }
    }

    /// Has the runtime end with the tasks.
    pub(crate) fn own(&self, runtime: Runtime) {
        self.runtime.lock().replace(runtime);
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Has somebody speak for a consumer.
    pub(crate) fn carry(&self, courier: &Arc<impl Courier>, post: Arc<Post>) {
        {
            let mut posts = self.posts.lock();
            posts.retain(|post| post.strong_count() > 0);
            posts.push(Arc::downgrade(&post));
        }
        self.spawn(carry(Arc::clone(courier), Carried(post)));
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
    pub(crate) fn end(&self, routes: &Routes, patience: Duration, before: impl FnOnce(Option<&Runtime>)) -> bool {
        if self.tasks.is_empty() {
            return false;
        }
        let runtime = self.runtime.lock().take();
        before(runtime.as_ref());
        self.tasks.abort();
        if let Some(runtime) = runtime {
            outside_of_tasks(|| wind_up(runtime, routes, patience));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::cluster::raft::runtime::blocking;

    /// Tells, when it is dropped, whether that is by a panic.
    struct Witness(std::sync::mpsc::Sender<bool>);

    impl Drop for Witness {
        fn drop(&mut self) {
            self.0.send(std::thread::panicking()).expect("the test waits");
        }
    }

    #[test]
    fn a_task_that_waits_for_the_disk_at_the_end_does_not_panic() {
        let ((crew, runtime), (tell, told)) = (start("", async { Ok(Crew::new()) }).expect("started"), channel());
        crew.own(runtime);
        crew.spawn(async move {
            let witness = Witness(tell);
            witness.0.send(false).expect("the test waits");
            blocking(|| std::thread::sleep(Duration::from_millis(200)));
            tokio::time::sleep(Duration::from_secs(600)).await;
        });
        told.recv().expect("it has begun");
        crew.end(&Routes::nowhere(), Duration::from_secs(60), |_| ());
        assert_eq!(told.recv(), Ok(false));
    }
}
