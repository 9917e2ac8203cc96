//! The state of one client connection.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::broker::listener_stats::ClientSnapshot;
use crate::net::security::auth_state::AuthState;
use crate::platform::sync::plain::Mutex;

/// Per-connection state that lasts across requests.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    pub(super) address: SocketAddr,
    /// The local host and port that the client connected to.
    pub(super) reached: (String, u16),
    /// The `client.id` of the connection's most recent request. This lock guards no other data.
    pub(super) client_id: Mutex<Arc<str>>,
    /// The progress of the client's authentication on this connection. This lock guards no other data.
    pub(super) auth_state: Mutex<AuthState>,
    /// A value that a request handler has cached for the connection's next request, such as the log segments that a
    /// fetch has open.
    pub(super) kept: Mutex<Option<Box<dyn Any + Send>>>,
}

impl ConnectionState {
    pub(crate) fn new(address: SocketAddr, reached: SocketAddr, standing: AuthState) -> Self {
        let reached = (reached.ip().to_canonical().to_string(), reached.port());
        let client_id = Mutex::new("".into());
        Self { address, reached, client_id, auth_state: Mutex::new(standing), kept: Mutex::new(None) }
    }

    /// Records the `client.id` of the latest request.
    pub(crate) fn set_client_id(&self, client_id: &Arc<str>) {
        let mut known = self.client_id.lock();
        if !Arc::ptr_eq(&known, client_id) {
            *known = Arc::clone(client_id);
        }
    }

    /// Returns the client's ID, principal and address for monitoring.
    pub(crate) fn snapshot(&self) -> ClientSnapshot {
        ClientSnapshot {
            client_id: self.client_id.lock().to_string(),
            principal: self.auth_state.lock().principal(),
            addr: self.address,
        }
    }

    /// Returns whether the client has authenticated.
    pub(crate) fn is_known(&self) -> bool {
        self.auth_state.lock().is_authenticated()
    }

    /// Returns whether the next frame is a raw SASL token rather than a request.
    pub(crate) fn expects_token(&self) -> bool {
        self.auth_state.lock().expects_token()
    }

    /// Drops the value that a request handler cached for the connection's next request, such as open log segments.
    /// Called when the connection is idle.
    pub(crate) fn drop_cached(&self) {
        let kept = self.kept.lock().take();
        // Drop the value outside the lock, because it may be large.
        drop(kept);
    }
}
