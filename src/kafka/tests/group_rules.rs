//! Tests of the group coordinator against the rules of Kafka's.
