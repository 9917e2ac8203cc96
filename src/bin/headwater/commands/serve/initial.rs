//! The topics and users that `headwater serve` creates before it listens.

use clap::Args;
use headwater::{Broker, Error, TopicConfig, TopicName};

use crate::args::topic::{check_records_are_kept, parse_topic};
use crate::args::units::parse_setting;
use crate::exit::Failure;

#[derive(Args)]
pub(super) struct InitialOptions {
    /// Create this topic before listening, unless it exists; can be repeated. For example: orders, orders:6 or
    /// prices:1:cleanup.policy=compact. Fails if the existing topic deletes records that these settings keep. Not with --node
    #[arg(long = "topic", value_name = "NAME[:PARTITIONS][:SETTING=VALUE]…", conflicts_with = "node")]
    topics: Vec<String>,
    /// Add this SASL user before listening, or change its password; can be repeated. For tests: other users of this
    /// machine can read a command line. Not with --node
    #[arg(long = "add-user", value_name = "NAME:PASSWORD", conflicts_with = "node")]
    users: Vec<String>,
}

/// The parsed [`InitialOptions`].
pub(super) struct InitialContent<'a> {
    topics: Vec<InitialTopic>,
    /// The names and passwords.
    users: Vec<(&'a str, &'a str)>,
}

struct InitialTopic {
    name: TopicName,
    /// The configuration of a new topic.
    config: TopicConfig,
    /// The settings that the option names.
    named: Vec<(String, String)>,
}

impl InitialOptions {
    /// Parses the options. Topics have `defaults` for the settings that they do not name.
    pub(super) fn parse(&self, defaults: &TopicConfig) -> Result<InitialContent<'_>, Failure> {
        let mut topics = Vec::<InitialTopic>::new();
        for text in &self.topics {
            let topic = topic(text, defaults)?;
            let name = &topic.name;
            if topics.iter().any(|other| other.name == *name) {
                return Err(Failure::usage(format!(
                    "--topic {name} is given twice; put all its settings in one option"
                )));
            }
            topics.push(topic);
        }
        let users = self.users.iter().map(|text| user(text)).collect::<Result<_, _>>()?;
        Ok(InitialContent { topics, users })
    }
}

fn topic(text: &str, defaults: &TopicConfig) -> Result<InitialTopic, Failure> {
    let invalid = |reason: &dyn std::fmt::Display| Failure::usage(format!("invalid --topic {text:?}: {reason}"));
    let mut parts = text.split(':');
    let name = parse_topic(parts.next().unwrap_or_default())?;
    let mut config = defaults.clone();
    let mut named = Vec::new();
    for (at, part) in parts.enumerate() {
        let is_count = at == 0 && !part.contains('=');
        let setting = if is_count { Ok(("partitions".into(), part.into())) } else { parse_setting(part) };
        let (setting, value) = setting.map_err(|reason| invalid(&reason))?;
        config.set(&setting, &value).map_err(|error| invalid(&error))?;
        named.push((setting, value));
    }
    config.check().map_err(|error| invalid(&error))?;
    Ok(InitialTopic { name, config, named })
}

/// Splits `NAME:PASSWORD`. The error does not quote the text, which may be a password.
fn user(text: &str) -> Result<(&str, &str), Failure> {
    let user = text.split_once(':').filter(|(name, password)| !name.is_empty() && !password.is_empty());
    user.ok_or_else(|| Failure::usage("--add-user needs a name and a password; use NAME:PASSWORD"))
}

impl InitialContent<'_> {
    pub(super) fn create(&self, broker: &Broker) -> headwater::Result<()> {
        for InitialTopic { name, config, named } in &self.topics {
            let topic = broker.topic(name.as_str());
            match topic.clone().open() {
                Err(Error::UnknownTopic { .. }) => drop(topic.config(config.clone()).create()?),
                existing => check_records_are_kept(name, &*existing?.config()?, named)?,
            }
        }
        self.users.iter().try_for_each(|(name, password)| broker.users().add(name, password))
    }
}
