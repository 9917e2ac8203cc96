//! The engine that sends records: it sizes, numbers, pipelines and retries batches, and has no threads.
//!
//! `Broker::connect` drives it with a thread for each leader. The Kafka sink and the CLI drive it on their own thread, through
//! [`blocking`].

mod request_size;
pub(crate) mod send_queue;
pub(crate) mod batch;
pub(crate) mod partition_queue;
pub(crate) mod request;
pub(crate) mod window;
pub(crate) mod blocking;
