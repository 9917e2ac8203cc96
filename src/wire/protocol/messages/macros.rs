//! The `messages!` macro, which defines Kafka messages and their encoding.

/// Defines a struct and its wire encoding for each field list. Fields are listed in wire order.
///
/// ```text
/// messages! {
///     /// A message has its API key, its versions, and the first flexible one if there is any.
///     struct Example: 3, 0..=13, flexible 9 {
///         everywhere: i32,
///         since_four: i64 [4..] = -1,                         // -1 by default
///         null_since_ten: Option<Cow<'a, str>> [0.., null 10..], // written empty before
///         parts: Vec<ExamplePart<'a>>,
///     } tagged {
///         0 => seldom: Option<Cow<'a, str>> [12..] = None,    // only written where it is not the default
///     }
///
///     /// A nested struct has only fields.
///     struct ExamplePart { … }
/// }
/// ```
///
/// Every struct has the lifetime `'a`, whether it borrows or not, so that all are used alike. A marker field holds the
/// lifetime, so a struct literal must end with `..Default::default()`. The calling file must import `wire`.
macro_rules! messages {
    ($(
        $(#[$about:meta])*
        struct $name:ident $(: $key:literal, $first:literal..=$last:literal $(, flexible $flexible:literal)?)? {$(
            $(#[$field_about:meta])*
            $field:ident: $type:ty $([$has:pat $(, null $null:pat)?])? $(= $default:expr)?
        ),* $(,)?} $(tagged {$(
            $(#[$tagged_about:meta])*
            $tag:literal => $tagged:ident: $tagged_type:ty [$tagged_has:pat] $(= $tagged_default:expr)?
        ),* $(,)?})?
    )*) => {$(
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq)]
        pub(crate) struct $name<'a> {
            $($(#[$field_about])* pub(crate) $field: $type,)*
            $($($(#[$tagged_about])* pub(crate) $tagged: $tagged_type,)*)?
            pub(crate) lifetime: std::marker::PhantomData<&'a ()>,
        }

        impl Default for $name<'_> {
            fn default() -> Self {
                Self {
                    $($field: messages!(@default $($default)?),)*
                    $($($tagged: messages!(@default $($tagged_default)?),)*)?
                    lifetime: std::marker::PhantomData,
                }
            }
        }

        impl<'a> wire::Field<'a> for $name<'a> {
            fn read_field(reader: &mut wire::Reader<'a>, version: i16) -> Result<Self, wire::WireError> {
                let mut this = Self::default();
                $(if true $(&& matches!(version, $has))? {
                    this.$field = wire::Field::read_field(reader, version)?;
                    $($(if this.$field.is_none() && !matches!(version, $null) {
                        return Err(wire::WireError::Null);
                    })?)?
                })*
                messages!(@read_tagged this reader version $($($tag $tagged [$tagged_has])*)?);
                Ok(this)
            }

            fn write_field(&self, writer: &mut wire::Writer, version: i16) {
                $(if true $(&& matches!(version, $has))? {
                    $($(if self.$field.is_none() && !matches!(version, $null) {
                        wire::Field::write_field(&wire::empty(&self.$field), writer, version);
                    } else)?)? {
                        wire::Field::write_field(&self.$field, writer, version);
                    }
                })*
                messages!(@write_tagged self writer version $($($tag $tagged [$tagged_has])*)?);
            }

            fn throttle(&mut self, _ms: i32) {
                $(messages!(@throttle self _ms $field);)*
            }

            fn throttled_ms(&self) -> i32 {
                0 $(| messages!(@throttled self $field))*
            }
        }

        #[cfg(any(test, fuzzing))]
        impl<'a> super::arbitrary::Sample<'a> for $name<'a> {
            fn sample(entropy: &mut super::arbitrary::Entropy<'a>, version: i16) -> Self {
                let mut this = Self::default();
                $(if true $(&& matches!(version, $has))? {
                    this.$field = super::arbitrary::Sample::sample(entropy, version);
                    $($(if this.$field.is_none() && !matches!(version, $null) {
                        this.$field = wire::empty(&this.$field);
                    })?)?
                })*
                $($(if matches!(version, $tagged_has) {
                    this.$tagged = super::arbitrary::Sample::sample(entropy, version);
                })*)?
                this
            }
        }

        $(impl<'a> wire::Message<'a> for $name<'a> {
            const KEY: i16 = $key;
            const VERSIONS: std::ops::RangeInclusive<i16> = $first..=$last;
            const FLEXIBLE_FROM: i16 = messages!(@flexible $($flexible)?);
        })?
    )*};
    (@default) => { wire::Field::initial() };
    (@default $default:expr) => { $default };
    (@throttle $this:ident $ms:ident throttle_time_ms) => { $this.throttle_time_ms = $ms };
    (@throttle $this:ident $ms:ident $other:ident) => {};
    (@throttled $this:ident throttle_time_ms) => { $this.throttle_time_ms };
    (@throttled $this:ident $other:ident) => { 0 };
    (@flexible) => { i16::MAX };
    (@flexible $from:literal) => { $from };
    (@read_tagged $this:ident $reader:ident $version:ident) => { $reader.skip_tagged()? };
    (@read_tagged $this:ident $reader:ident $version:ident $($tag:literal $field:ident [$has:pat])+) => {
        $reader.tagged(|tag, value| {
            match tag {
                $($tag if matches!($version, $has) => $this.$field = wire::Field::read_field(value, $version)?,)+
                _ => {}
            }
            Ok(())
        })?
    };
    (@write_tagged $this:ident $writer:ident $version:ident) => { $writer.tagged(&[]) };
    (@write_tagged $this:ident $writer:ident $version:ident $($tag:literal $field:ident [$has:pat])+) => {
        let initial = Self::default();
        let mut tagged: Vec<(u32, &dyn Fn(&mut wire::Writer))> = Vec::new();
        $(let $field = |writer: &mut wire::Writer| wire::Field::write_field(&$this.$field, writer, $version);
        if matches!($version, $has) && $this.$field != initial.$field {
            tagged.push(($tag, &$field));
        })+
        $writer.tagged(&tagged);
    };
}
