//! What is told to people who read a log of events: through the crate `tracing`, with the feature of that name.
//!
//! Without the feature nothing is left of it, and no argument is evaluated. It stands at the few places where somebody
//! would look for the reason of something later, never on the way of a record.
//!
//! Each call names its target. Users filter on targets, so they are stable and do not follow the module path.

/// Tells of something that has happened. Values are told as their `Display` says.
#[cfg(feature = "tracing")]
macro_rules! event {
    (target: $target:literal, $level:ident, $message:literal $(, $field:ident = $value:expr)+ $(,)?) => {
        ::tracing::event!(target: $target, ::tracing::Level::$level, $($field = %$value,)+ $message)
    };
}

/// The same without the feature: never run, and here for the compiler, which is to count the values as used.
#[cfg(not(feature = "tracing"))]
macro_rules! event {
    (target: $target:literal, $level:ident, $message:literal $(, $field:ident = $value:expr)+ $(,)?) => {
        if false {
            $(let _ = &$value;)+
        }
    };
}

/// What happens until the end of the block is a part of this; it is told how long that took.
#[cfg(feature = "tracing")]
macro_rules! span {
    (target: $target:literal, $name:literal $(, $field:ident = $value:expr)+ $(,)?) => {
        ::tracing::info_span!(target: $target, $name $(, $field = %$value)+).entered()
    };
}

/// The same without the feature.
#[cfg(not(feature = "tracing"))]
macro_rules! span {
    (target: $target:literal, $name:literal $(, $field:ident = $value:expr)+ $(,)?) => {{
        event!(target: $target, INFO, $name $(, $field = $value)+);
        $crate::platform::trace::NoSpan
    }};
}

/// What stands in a span's place.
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

    /// Writes events down as a log would.
    struct Log(Arc<Mutex<String>>);

    struct Line(String);

    impl Visit for Line {
        fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
            write!(self.0, "{field}={value:?} ").expect("a string takes everything");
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
    fn an_event_has_its_level_its_words_and_its_values_as_people_read_them() {
        let written = Arc::new(Mutex::default());
        ::tracing::subscriber::with_default(Log(Arc::clone(&written)), || {
            let _span = span!(target: "headwater::test", "open", topic = "orders");
            event!(target: "headwater::test", WARN, "it happens", partition = "orders-0", end = 7);
        });
        assert_eq!(*written.lock(), "WARN headwater::test message=it happens partition=orders-0 end=7 ");
    }
}
