//! Registers the services of the upper layers with each broker that opens.
//!
//! This is the one place through which the `broker` layer starts code above it. All other services start on their first use.

use crate::broker::Broker;
use crate::broker::extensions::UpperServices;
use crate::common::error::Result;

impl UpperServices for Broker {
    #[cfg_attr(not(feature = "listener"), allow(unused_variables))]
    fn start_recovering_services(&self, is_node: bool) {
        #[cfg(feature = "listener")]
        self.start_transaction_coordinator(is_node);
    }

    fn store_left_acks(&self) -> Result<()> {
        #[cfg(feature = "queues")]
        self.recover_acks()?;
        Ok(())
    }

    fn store_pending_acks(&self) {
        #[cfg(feature = "queues")]
        self.extension(crate::queue::builder::QueueRegistry::default).flush_pending_acks();
    }

    #[cfg_attr(not(feature = "queues"), allow(unused_variables))]
    fn add_upper_erasers(&self, is_node: bool) {
        #[cfg(feature = "queues")]
        self.start_queue_housekeeping(is_node);
    }
}
