//! A macro for enums with Kafka wire codes. The same codes are stored on disk.

/// Defines an enum in which each variant has a Kafka wire code and a Kafka name.
macro_rules! numbered {
    (
        $(#[$meta:meta])* $name:ident, $setting:literal:
        $($(#[$doc:meta])* $value:ident = $number:literal,)*
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$doc])* $value = $number,)*
        }

        impl $name {
            const ALL: &[Self] = &[$(Self::$value),*];

            /// Returns the name that Kafka's tools use for this value.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$value => stringify!($value),)*
                }
            }

            /// Returns the Kafka wire code, which is also stored on disk.
            pub(crate) fn code(self) -> u8 {
                self as u8
            }

            /// Returns the variant with this wire code, if there is one.
            pub(crate) fn from_code(code: u8) -> Option<Self> {
                Self::ALL.iter().copied().find(|known| known.code() == code)
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl std::str::FromStr for $name {
            type Err = crate::common::error::Error;

            /// Parses a Kafka name, ignoring case, `_` and `-`: `DescribeConfigs`, `DESCRIBE_CONFIGS` or
            /// `describe-configs`.
            ///
            /// # Errors
            /// [`Error::InvalidConfig`](crate::Error::InvalidConfig), which lists the valid names.
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let letters: String = text.chars().filter(|letter| !matches!(letter, '_' | '-')).collect();
                let found = Self::ALL.iter().copied().find(|known| known.as_str().eq_ignore_ascii_case(&letters));
                found.ok_or_else(|| crate::common::error::Error::InvalidConfig {
                    setting: $setting,
                    value: text.into(),
                    limit: format!("it must be one of {}", Self::ALL.iter().map(|known| known.as_str()).collect::<Vec<_>>().join(", ")),
                })
            }
        }
    };
}
