//! Kafka: a sink that forwards topics, and a source that mirrors them.
