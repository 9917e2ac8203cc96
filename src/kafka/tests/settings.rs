//! Tests of topic, group and broker settings.
