//! A sink that posts records to a URL. Needs the feature `http`, and `client-tls` for HTTPS.

pub(in crate::connect) mod client;
mod options;
mod endpoint;
mod changes;
mod moved_keys;
mod timeline;
mod progress;
mod bulk;
mod delivery;
mod sink;

pub use options::HttpBody;
pub use sink::HttpSink;
