//! What both SQL sinks do with change events.
