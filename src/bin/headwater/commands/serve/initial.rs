//! The topics and users that `headwater serve` creates when it starts.

use std::thread;
use std::time::Duration;

use clap::Args;
use headwater::{Broker, Error, TopicConfig, TopicName};

use crate::args::topic::{check_records_are_kept, parse_topic};
use crate::args::units::parse_setting;
use crate::backend::connection::read_password_file;
use crate::exit::{Failure, print_stderr};

const READINESS_CHECK: Duration = Duration::from_millis(200);

#[derive(Args)]
pub(super) struct InitialOptions {
    /// Create this topic before listening, unless it exists; can be repeated. For example: orders, orders:6 or
    /// prices:1:cleanup.policy=compact. Fails if the existing topic deletes records that these settings keep. Not with --node
    #[arg(long = "topic", value_name = "NAME[:PARTITIONS][:SETTING=VALUE]…", conflicts_with = "node")]
    topics: Vec<String>,
    /// Add this SASL user, or change its password; can be repeated. For tests: other users of this machine can read a
    /// command line
    #[arg(long = "add-user", value_name = "NAME:PASSWORD")]
    users: Vec<String>,
    /// Add this SASL user if there is none yet, with the password in the first line of FILE. A node does so once its cluster
    /// has formed
    #[arg(long, value_name = "NAME:FILE")]
    first_user: Option<String>,
}

/// The parsed [`InitialOptions`].
pub(super) struct InitialContent {
    topics: Vec<InitialTopic>,
    users: InitialUsers,
}

/// Names and passwords.
#[derive(Clone)]
struct InitialUsers {
    added: Vec<(String, String)>,
    first: Option<(String, String)>,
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
    pub(super) fn parse(&self, defaults: &TopicConfig) -> Result<InitialContent, Failure> {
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
        let added = self.users.iter().map(|text| user(text)).collect::<Result<_, _>>()?;
        let users = InitialUsers { added, first: self.first_user.as_deref().map(first_user).transpose()? };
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
fn user(text: &str) -> Result<(String, String), Failure> {
    split(text).ok_or_else(|| Failure::usage("--add-user needs a name and a password; use NAME:PASSWORD"))
}

/// Splits `NAME:FILE`, and reads the password.
fn first_user(text: &str) -> Result<(String, String), Failure> {
    let (name, file) =
        split(text).ok_or_else(|| Failure::usage("--first-user needs a name and a file; use NAME:FILE"))?;
    let password = read_password_file(file.as_ref())?;
    if password.is_empty() {
        return Err(Failure::usage(format!("the password in {file} is empty")));
    }
    Ok((name, password))
}

fn split(text: &str) -> Option<(String, String)> {
    let (name, rest) = text.split_once(':').filter(|(name, rest)| !name.is_empty() && !rest.is_empty())?;
    Some((name.into(), rest.into()))
}

impl InitialContent {
    pub(super) fn has_users(&self) -> bool {
        !self.users.added.is_empty() || self.users.first.is_some()
    }

    pub(super) fn create(&self, broker: &Broker) -> headwater::Result<()> {
        for InitialTopic { name, config, named } in &self.topics {
            let topic = broker.topic(name.as_str());
            match topic.clone().open() {
                Err(Error::UnknownTopic { .. }) => drop(topic.config(config.clone()).create()?),
                existing => check_records_are_kept(name, &*existing?.config()?, named)?,
            }
        }
        if broker.cluster().is_err() || !self.has_users() {
            return self.users.add(broker);
        }
        // The node has to go on meanwhile, because the others may start much later.
        let (users, broker) = (self.users.clone(), broker.clone());
        thread::spawn(move || users.add_once_ready(&broker));
        Ok(())
    }
}

impl InitialUsers {
    fn add(&self, broker: &Broker) -> headwater::Result<()> {
        if let Some((name, password)) = &self.first
            && broker.users().list()?.is_empty()
        {
            broker.users().add(name, password)?;
        }
        self.added.iter().try_for_each(|(name, password)| broker.users().add(name, password))
    }

    /// Blocks until the node has caught up with its cluster and has added the users, or is closed.
    fn add_once_ready(&self, broker: &Broker) {
        loop {
            let added = broker
                .readiness_problems()
                .and_then(|problems| problems.is_empty().then(|| self.add(broker)).transpose());
            match added {
                Ok(Some(())) => return,
                Err(error) if error.is_closed() => return,
                Err(error) if !error.is_retriable() => {
                    return print_stderr(format_args!("cannot add the users: {error}"));
                }
                Ok(None) | Err(_) => thread::sleep(READINESS_CHECK),
            }
        }
    }
}
