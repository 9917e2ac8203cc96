//! The settings of groups and brokers, which Kafka clients change by name.

use crate::common::config::syntax::Syntax;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;

/// The settings that a group or broker overrides, by name, with their values in Kafka's notation.
pub(crate) type Overrides = SortedMap<&'static str, String>;

/// One setting of a group or broker.
#[derive(Debug)]
pub(crate) struct ResourceSetting {
    pub(crate) name: &'static str,
    pub(crate) syntax: Syntax,
    pub(crate) default: &'static str,
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) doc: &'static str,
}

impl ResourceSetting {
    pub(super) const fn new(name: &'static str, syntax: Syntax, default: &'static str, doc: &'static str) -> Self {
        Self { name, syntax, default, doc }
    }

    /// Parses `text` and stores it in `overrides`.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`](crate::Error::InvalidConfig).
    pub(crate) fn set(&self, overrides: &mut Overrides, text: &str) -> Result<()> {
        overrides.insert(self.name, self.syntax.parse(self.name, text)?);
        Ok(())
    }
}

/// The parsed settings of one kind of resource.
pub(crate) trait ResourceConfig: Copy {
    /// The internal topic that stores the overrides (format rule F-40).
    const TOPIC: &str;
    const SETTINGS: &[ResourceSetting];

    /// Returns the settings of a resource with these overrides, which [`ResourceSetting::set`] has validated.
    fn new(overrides: &Overrides) -> Self;

    fn setting(name: &str) -> Option<&'static ResourceSetting> {
        Self::SETTINGS.iter().find(|setting| setting.name == name)
    }
}

/// The broker settings that can be changed at run time. They tune parts of Kafka that this broker does not have, so they
/// are only stored and described. The settings that matter here are chosen when the broker starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BrokerConfig;

const POSITIVE: Syntax = Syntax::Int(1, i32::MAX);
const THREADS: &str = "Has no effect: the broker sizes its own thread pools.";
const KERBEROS: &str = "Has no effect: Kerberos is not supported.";

impl ResourceConfig for BrokerConfig {
    const TOPIC: &str = "__headwater_broker_configs";
    const SETTINGS: &[ResourceSetting] = &[
        ResourceSetting::new("background.threads", POSITIVE, "10", THREADS),
        ResourceSetting::new("log.cleaner.threads", POSITIVE, "1", THREADS),
        ResourceSetting::new("num.io.threads", POSITIVE, "8", THREADS),
        ResourceSetting::new("num.network.threads", POSITIVE, "3", THREADS),
        ResourceSetting::new("num.recovery.threads.per.data.dir", POSITIVE, "2", THREADS),
        ResourceSetting::new("num.replica.fetchers", POSITIVE, "1", THREADS),
        ResourceSetting::new("sasl.kerberos.min.time.before.relogin", Syntax::Long(i64::MIN), "60000", KERBEROS),
        ResourceSetting::new("sasl.kerberos.ticket.renew.jitter", Syntax::Ratio, "0.05", KERBEROS),
        ResourceSetting::new("sasl.kerberos.ticket.renew.window.factor", Syntax::Ratio, "0.8", KERBEROS),
    ];

    fn new(_: &Overrides) -> Self {
        Self
    }
}
