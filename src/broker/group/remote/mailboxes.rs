//! The list of a broker's remote members, through which they leave their groups when it closes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::group::remote::client::Mailbox;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;

/// The wait for members to leave, except in a close. If the coordinator is not reached, it removes them after a session timeout.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The mailboxes of the members that one transport serves.
#[derive(Debug, Default)]
pub(crate) struct Mailboxes(Mutex<Vec<Weak<Mailbox>>>);

impl Mailboxes {
    pub(crate) fn add(&self, mailbox: &Arc<Mailbox>) {
        let mut all = self.0.lock();
        all.retain(|mailbox| mailbox.strong_count() > 0);
        all.push(Arc::downgrade(mailbox));
    }

    /// Makes all members leave their groups. Does not block.
    pub(crate) fn leave_all(&self) {
        self.all().iter().for_each(|mailbox| mailbox.leave());
    }

    /// Blocks until the members that are leaving have told their coordinator, but at most for [`LEAVE_TIMEOUT`].
    pub(crate) fn wait_for_leaving(&self) {
        self.wait_for_leaving_until(Deadline::after(LEAVE_TIMEOUT));
    }

    /// Blocks until the members that are leaving have told their coordinator or have given up, or until `deadline`.
    pub(crate) fn wait_for_leaving_until(&self, deadline: Deadline) {
        self.all().iter().filter(|mailbox| mailbox.has_left()).for_each(|mailbox| mailbox.wait_ended(deadline));
    }

    /// Blocks like [`wait_for_leaving`](Self::wait_for_leaving), but only for the members of `group`.
    pub(crate) fn wait_for_leaving_of(&self, group: &str) {
        let (deadline, all) = (Deadline::after(LEAVE_TIMEOUT), self.all());
        all.iter().filter(|it| it.group == group && it.has_left()).for_each(|mailbox| mailbox.wait_ended(deadline));
    }

    fn all(&self) -> Vec<Arc<Mailbox>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}
