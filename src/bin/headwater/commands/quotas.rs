//! `headwater quotas`: who may have how much.

use clap::{Args, Subcommand};
use headwater::{Principal, Quota, QuotaEntity, TopicName};
use serde::Serialize;

use crate::args::units::amount;
use crate::backend::target::{At, Missing};
use crate::commands::acls::principal;
use crate::exit::{Exit, Failure};
use crate::output::{Output, Row};

const EXAMPLES: &str = "\
Examples:
  headwater quotas set --principal import --produce 1M       # bytes a second, over all its connections
  headwater quotas set --principal --produce 10M --fetch 50M # each principal that has no quota of its own
  headwater quotas set --principal import --client-id nightly --produce none
  headwater quotas set --topic raw --produce 20M
  headwater quotas remove --principal import";

#[derive(Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum Command {
    /// Lists all quotas
    List,
    /// Limits what somebody may have in a second. Limits that are not named stay
    #[command(after_help = EXAMPLES)]
    Set {
        #[command(flatten)]
        entity: Entity,
        /// Bytes that may be sent: a number, also with K, M or G; `none` is no limit
        #[arg(long, value_name = "BYTES", value_parser = limit)]
        produce: Option<Limit>,
        /// Bytes that may be read
        #[arg(long, value_name = "BYTES", value_parser = limit)]
        fetch: Option<Limit>,
        /// Requests of Kafka clients
        #[arg(long, value_name = "NUMBER", value_parser = limit)]
        requests: Option<Limit>,
    },
    /// Takes a quota away
    #[command(after_help = EXAMPLES)]
    Remove {
        #[command(flatten)]
        entity: Entity,
    },
}

/// Whom a quota is for.
#[derive(Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Entity {
    /// A principal; without a name, each that has no quota of its own
    #[arg(long, value_name = "NAME", num_args = 0..=1, value_parser = principal)]
    principal: Option<Option<Principal>>,
    /// Clients that call themselves so, of that principal if one is named; without a name, each that has no quota of its own
    #[arg(long, value_name = "NAME", num_args = 0..=1)]
    client_id: Option<Option<String>>,
    /// A topic, by whomever it is used; without a name, each that has no quota of its own
    #[arg(long, value_name = "NAME", num_args = 0..=1, conflicts_with_all = ["principal", "client_id"])]
    topic: Option<Option<String>>,
}

impl Entity {
    fn read(&self) -> Result<QuotaEntity, Failure> {
        Ok(match (&self.principal, &self.client_id, &self.topic) {
            (Some(principal), None, _) => QuotaEntity::Principal(principal.clone()),
            (None, Some(client), _) => QuotaEntity::Client(client.clone()),
            (Some(principal), Some(client), _) => QuotaEntity::PrincipalClient(principal.clone(), client.clone()),
            (None, None, topic) => {
                let name = topic.as_ref().and_then(Option::as_deref).map(TopicName::new).transpose();
                QuotaEntity::Topic(name.map_err(headwater::Error::from)?)
            }
        })
    }
}

/// What is allowed in a second; `None` is everything.
#[derive(Clone, Copy)]
pub(crate) struct Limit(Option<u64>);

fn limit(text: &str) -> Result<Limit, String> {
    if text == "none" {
        return Ok(Limit(None));
    }
    amount(text).map(|number| Limit(Some(number))).map_err(|error| format!("{error}; `none` is no limit"))
}

/// A quota. A part of the entity that is null is each that has no quota of its own.
#[derive(Serialize)]
struct Listed {
    #[serde(skip_serializing_if = "Option::is_none")]
    principal: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    client_id: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<Option<String>>,
    produce_bytes: Option<u64>,
    fetch_bytes: Option<u64>,
    requests: Option<u64>,
    #[serde(skip)]
    whom: String,
}

impl Listed {
    fn new(entity: &QuotaEntity, quota: &Quota) -> Self {
        let text = |name: &Option<Principal>| Some(name.as_ref().map(Principal::to_string));
        let (principal, client_id, topic) = match entity {
            QuotaEntity::Principal(principal) => (text(principal), None, None),
            QuotaEntity::Client(client) => (None, Some(client.clone()), None),
            QuotaEntity::PrincipalClient(principal, client) => (text(principal), Some(client.clone()), None),
            QuotaEntity::Topic(topic) => (None, None, Some(topic.as_ref().map(TopicName::to_string))),
        };
        let Quota { produce_bytes, fetch_bytes, requests } = *quota;
        Self { principal, client_id, topic, produce_bytes, fetch_bytes, requests, whom: entity.to_string() }
    }
}

impl Row for Listed {
    const HEAD: &'static [&'static str] = &["FOR", "PRODUCE B/S", "FETCH B/S", "REQUESTS/S"];

    fn cells(&self) -> Vec<String> {
        let limits = [self.produce_bytes, self.fetch_bytes, self.requests];
        let cells = limits.map(|limit| limit.map_or_else(|| "-".into(), |limit| limit.to_string()));
        [self.whom.clone()].into_iter().chain(cells).collect()
    }
}

pub(crate) fn quotas(options: &At<Command>, output: &mut Output) -> Result<(), Failure> {
    let missing = if matches!(options.command, Command::Set { .. }) { Missing::Made } else { Missing::Refused };
    match &options.command {
        Command::List => {
            let mut store = options.target.open(missing)?;
            let listed: Vec<Listed> =
                store.quotas()?.iter().map(|(entity, quota)| Listed::new(entity, quota)).collect();
            output.table(&listed)?;
            store.close()
        }
        Command::Set { entity, produce, fetch, requests } => {
            if produce.is_none() && fetch.is_none() && requests.is_none() {
                return Err(Failure::usage("no limit is named: say --produce, --fetch or --requests"));
            }
            let entity = entity.read()?;
            let mut store = options.target.open(missing)?;
            let known = store.quotas()?.into_iter().find(|(known, _)| *known == entity);
            let mut quota = known.map(|(_, quota)| quota).unwrap_or_default();
            let set = |old: &mut Option<u64>, new: &Option<Limit>| *old = new.map_or(*old, |Limit(limit)| limit);
            set(&mut quota.produce_bytes, produce);
            set(&mut quota.fetch_bytes, fetch);
            set(&mut quota.requests, requests);
            store.set_quota(&entity, quota)?;
            output.table(&[Listed::new(&entity, &quota)])?;
            store.close()
        }
        Command::Remove { entity } => {
            let entity = entity.read()?;
            let mut store = options.target.open(missing)?;
            let Some((_, quota)) = store.quotas()?.into_iter().find(|(known, _)| *known == entity) else {
                let words = format!("there is no quota for {entity}; `headwater quotas list` shows them");
                return Err(Failure::new(Exit::NotFound, "unknown_quota", words));
            };
            store.set_quota(&entity, Quota::default())?;
            output.removed(&[Listed::new(&entity, &quota)])?;
            store.close()
        }
    }
}
