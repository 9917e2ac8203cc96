//! The state of one client connection.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::broker::listener_stats::ClientSnapshot;
use crate::net::security::auth_state::Standing;
use crate::platform::sync::plain::Mutex;

/// The other end of a connection, for as long as it lasts.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(super) address: SocketAddr,
    /// Where it has reached us.
    pub(super) reached: (String, u16),
    /// What it calls itself. Guards only itself.
    pub(super) client_id: Mutex<Arc<str>>,
    /// Guards only itself.
    pub(super) standing: Mutex<Standing>,
    /// What one request has left for the next.
    pub(super) kept: Mutex<Option<Box<dyn Any + Send>>>,
}

impl Peer {
    pub(crate) fn new(address: SocketAddr, reached: SocketAddr, standing: Standing) -> Self {
        let reached = (reached.ip().to_canonical().to_string(), reached.port());
        let client_id = Mutex::new("".into());
        Self { address, reached, client_id, standing: Mutex::new(standing), kept: Mutex::new(None) }
    }

    /// Notes what it calls itself.
    pub(crate) fn call(&self, client_id: &Arc<str>) {
        let mut known = self.client_id.lock();
        if !Arc::ptr_eq(&known, client_id) {
            *known = Arc::clone(client_id);
        }
    }

    /// Who it is, for people.
    pub(crate) fn tell(&self) -> ClientSnapshot {
        ClientSnapshot {
            client_id: self.client_id.lock().to_string(),
            principal: self.standing.lock().principal(),
            addr: self.address,
        }
    }

    /// Whether the client has been let in.
    pub(crate) fn is_known(&self) -> bool {
        self.standing.lock().is_known()
    }

    /// Whether what comes next is a part of its login and no request.
    pub(crate) fn expects_token(&self) -> bool {
        self.standing.lock().expects_token()
    }

    /// Lets go of what was kept for the next request: it does not seem to come.
    pub(crate) fn rest(&self) {
        let kept = self.kept.lock().take();
        // Not under the lock: it may be large.
        drop(kept);
    }
}
