//! Diagnostic events and spans, emitted through the `tracing` crate if the `tracing` feature is enabled.
//!
//! Without the feature, the macros compile to nothing and do not evaluate their arguments. Use them for rare events
//! that help to diagnose a problem later, never on the per-record path.
//!
//! Each call names its target. Users filter on targets, so they are stable and do not follow the module path.

/// Emits a `tracing` event. Field values are formatted with `Display`.
#[cfg(feature = "tracing")]
macro_rules! event {
    (target: $target:literal, $level:ident, $message:literal $(, $field:ident = $value:expr)+ $(,)?) => {
        ::tracing::event!(target: $target, ::tracing::Level::$level, $($field = %$value,)+ $message)
    };
}

/// Stands in for emitting a `tracing` event when the `tracing` feature is disabled, and does nothing. The `if false`
/// branch avoids unused-variable warnings for the event's field values.
#[cfg(not(feature = "tracing"))]
macro_rules! event {
    (target: $target:literal, $level:ident, $message:literal $(, $field:ident = $value:expr)+ $(,)?) => {
        if false {
            $(let _ = &$value;)+
        }
    };
}

/// Enters an info-level `tracing` span, which lasts until the returned guard is dropped.
#[cfg(feature = "tracing")]
macro_rules! span {
    (target: $target:literal, $name:literal $(, $field:ident = $value:expr)+ $(,)?) => {
        ::tracing::info_span!(target: $target, $name $(, $field = %$value)+).entered()
    };
}

/// Stands in for entering a `tracing` span when the `tracing` feature is disabled, and returns a guard that does
/// nothing.
#[cfg(not(feature = "tracing"))]
macro_rules! span {
    (target: $target:literal, $name:literal $(, $field:ident = $value:expr)+ $(,)?) => {{
        event!(target: $target, INFO, $name $(, $field = $value)+);
        $crate::platform::trace::NoSpan
    }};
}

/// The placeholder for a span guard when the `tracing` feature is disabled.
#[cfg(not(feature = "tracing"))]
pub(crate) struct NoSpan;

#[cfg(all(test, feature = "tracing"))]
mod tests {
    use std::fmt::{Debug, Write};
    use std::sync::Arc;

    use ::tracing::field::{Field, Visit};
    use ::tracing::span::{Attributes, Id, Record};
    use ::tracing::{Event, Metadata, Subscriber};

    use crate::platform::sync::plain::Mutex;

    /// A subscriber that appends formatted events to a string.
    struct Log(Arc<Mutex<String>>);

    struct Line(String);

    impl Visit for Line {
        fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
            write!(self.0, "{field}={value:?} ").expect("writing to a string cannot fail");
        }
    }

    impl Subscriber for Log {
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }

        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }

        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}

        fn event(&self, event: &Event<'_>) {
            let mut line = Line(format!("{} {} ", event.metadata().level(), event.metadata().target()));
            event.record(&mut line);
            *self.0.lock() += &line.0;
        }

        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    #[test]
    fn event_records_level_target_message_and_display_values() {
        let written = Arc::new(Mutex::default());
        ::tracing::subscriber::with_default(Log(Arc::clone(&written)), || {
            let _span = span!(target: "headwater::test", "open", topic = "orders");
            event!(target: "headwater::test", WARN, "it happens", partition = "orders-0", end = 7);
        });
        assert_eq!(*written.lock(), "WARN headwater::test message=it happens partition=orders-0 end=7 ");
    }
}
