//! Registers the services of the upper layers with each broker that opens.
//!
//! This is the one place through which the `broker` layer starts code above it. All other services start on their first use.

use crate::broker::Broker;
use crate::broker::extensions::UpperServices;

impl UpperServices for Broker {
    #[cfg_attr(not(feature = "listener"), allow(unused_variables))]
    fn start_recovering_services(&self, is_node: bool) {
        #[cfg(feature = "listener")]
        self.start_transaction_coordinator(is_node);
    }

    #[cfg_attr(not(feature = "queues"), allow(unused_variables))]
    fn add_upper_erasers(&self, is_node: bool) {
        #[cfg(feature = "queues")]
        self.start_queue_housekeeping(is_node);
    }
}
