//! Names that have a number in Kafka's protocol: the same numbers stand on the disk.

/// Makes an enum whose values have one of Kafka's numbers and one of Kafka's names each.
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

            /// Kafka's name, as its tools write it.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$value => stringify!($value),)*
                }
            }

            /// Kafka's number, in its protocol and on the disk.
            pub(crate) fn code(self) -> u8 {
                self as u8
            }

            /// The one that has this number.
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

            /// Takes Kafka's name in any of its spellings: `DescribeConfigs`, `DESCRIBE_CONFIGS`, `describe-configs`.
            ///
            /// # Errors
            /// [`Error::InvalidConfig`](crate::Error::InvalidConfig) names those that there are.
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let letters: String = text.chars().filter(|letter| !matches!(letter, '_' | '-')).collect();
                let found = Self::ALL.iter().copied().find(|known| known.as_str().eq_ignore_ascii_case(&letters));
                found.ok_or_else(|| crate::common::error::Error::InvalidConfig {
                    setting: $setting,
                    value: text.into(),
                    limit: format!("{} are allowed", Self::ALL.iter().map(|known| known.as_str()).collect::<Vec<_>>().join(", ")),
                })
            }
        }
    };
}
