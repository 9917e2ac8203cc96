//! `headwater acls`: who may do what.

use std::net::IpAddr;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use headwater::{Acl, NameMatch, Operation, Principal, Resource, ResourceKind, ResourcePattern};
use serde::Serialize;

use crate::backend::target::{At, Missing};
use crate::confirm::Consent;
use crate::exit::{Exit, Failure, note};
use crate::output::{Output, Row};

const EXAMPLES: &str = "\
Examples:
  headwater acls add --allow billing --operation read --topic orders --group billing
  headwater acls add --allow import --operation write,create --topic raw- --prefixed
  headwater acls add --deny '*' --operation all --topic salaries --host 10.0.0.7
  headwater acls list --principal billing
  headwater acls remove --allow billing --topic orders

From the first ACL on, what none allows is denied. The super users of `headwater serve` may do everything all the same.";

/// What Kafka calls the things that are done.
const OPERATIONS: [&str; 12] = [
    "all",
    "read",
    "write",
    "create",
    "delete",
    "alter",
    "describe",
    "cluster-action",
    "describe-configs",
    "alter-configs",
    "idempotent-write",
    "two-phase-commit",
];

#[derive(Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum Command {
    /// Lists ACLs: all of them, or those that count for somebody or for something
    List {
        /// For this principal, also as one of everybody
        #[arg(long, value_name = "NAME", value_parser = principal)]
        principal: Option<Principal>,
        #[command(flatten)]
        resources: Resources,
    },
    /// Adds ACLs: one for each principal, operation and resource that is named
    #[command(after_help = EXAMPLES)]
    Add(Rule),
    /// Removes ACLs: those that `add` would add with these words, where what is left out is any
    #[command(after_help = EXAMPLES)]
    Remove {
        #[command(flatten)]
        rule: Rule,
        #[command(flatten)]
        consent: Consent,
    },
}

/// What is done something with.
#[derive(Args)]
pub(crate) struct Resources {
    /// A topic; * is all of them
    #[arg(long = "topic", value_name = "NAME")]
    topics: Vec<String>,
    /// A consumer group or queue; * is all of them
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// The name of a transactional producer; * is all of them
    #[arg(long = "transactional-id", value_name = "NAME")]
    transactional_ids: Vec<String>,
    /// The cluster: topics in general, ACLs, users, quotas
    #[arg(long)]
    cluster: bool,
}

#[derive(Args)]
pub(crate) struct Rule {
    /// Whom to allow it: a name, or KIND:NAME; * is everybody
    #[arg(long, value_name = "NAME", value_parser = principal)]
    allow: Vec<Principal>,
    /// Whom to deny it, whatever other ACLs allow
    #[arg(long, value_name = "NAME", value_parser = principal)]
    deny: Vec<Principal>,
    /// What, by Kafka's names; several with commas
    #[arg(long = "operation", value_name = "OPERATION", value_delimiter = ',', ignore_case = true,
        value_parser = PossibleValuesParser::new(OPERATIONS).try_map(|name| name.parse::<Operation>()))]
    operations: Vec<Operation>,
    #[command(flatten)]
    resources: Resources,
    /// Takes the resources' names for beginnings of names
    #[arg(long)]
    prefixed: bool,
    /// Only from this address [default: from everywhere]
    #[arg(long, value_name = "ADDRESS")]
    host: Option<IpAddr>,
}

/// Reads `alice`, which is `User:alice`, or a principal in full.
pub(crate) fn principal(text: &str) -> Result<Principal, String> {
    if text.contains(':') {
        return text.parse().map_err(|error: headwater::Error| error.to_string());
    }
    if text.is_empty() { Err("a name is missing".into()) } else { Ok(Principal::user(text)) }
}

impl Resources {
    fn named(&self) -> Vec<Resource<'_>> {
        let topics = self.topics.iter().map(|name| Resource::topic(name.as_str()));
        let groups = self.groups.iter().map(|name| Resource::group(name.as_str()));
        let ids = self.transactional_ids.iter().map(|name| Resource::transactional_id(name.as_str()));
        topics.chain(groups).chain(ids).chain(self.cluster.then_some(Resource::CLUSTER)).collect()
    }
}

impl Rule {
    fn patterns(&self) -> Vec<ResourcePattern> {
        let pattern = |resource: Resource<'_>| match self.prefixed && resource.kind() != ResourceKind::Cluster {
            true => resource.prefixed(),
            false => resource.into(),
        };
        self.resources.named().into_iter().map(pattern).collect()
    }

    /// All that it comes to.
    fn acls(&self) -> Result<Vec<Acl>, Failure> {
        let patterns = self.patterns();
        for (is_missing, what) in [
            (self.allow.is_empty() && self.deny.is_empty(), "who is meant: --allow NAME or --deny NAME"),
            (self.operations.is_empty(), "what they may do: --operation read, write, …, or all"),
            (patterns.is_empty(), "with what: --topic, --group, --transactional-id or --cluster"),
        ] {
            if is_missing {
                return Err(Failure::usage(format!("it is not said {what}")));
            }
        }
        let mut acls = Vec::new();
        for pattern in &patterns {
            for operation in &self.operations {
                let allowed = self.allow.iter().map(|who| Acl::allow(who.clone(), *operation, pattern.clone()));
                let denied = self.deny.iter().map(|who| Acl::deny(who.clone(), *operation, pattern.clone()));
                acls.extend(allowed.chain(denied).map(|acl| match self.host {
                    Some(host) => acl.only_from(host),
                    None => acl,
                }));
            }
        }
        Ok(acls)
    }

    /// Whether it may have brought an ACL about.
    fn fits(&self, acl: &Acl) -> bool {
        let is_named = |named: &[Principal], permission| acl.permission == permission && named.contains(&acl.principal);
        let patterns = self.patterns();
        let is_meant = |ResourcePattern { kind, name, matches }: &ResourcePattern| {
            let resource = &acl.resource;
            *kind == resource.kind && *name == resource.name && (!self.prefixed || *matches == resource.matches)
        };
        (self.allow.is_empty() && self.deny.is_empty()
            || is_named(&self.allow, headwater::Permission::Allow)
            || is_named(&self.deny, headwater::Permission::Deny))
            && (self.operations.is_empty() || self.operations.contains(&acl.operation))
            && (patterns.is_empty() || patterns.iter().any(is_meant))
            && self.host.is_none_or(|host| acl.host == Some(host.to_canonical()))
    }

    fn is_empty(&self) -> bool {
        let Self { allow, deny, operations, resources, host, .. } = self;
        allow.is_empty() && deny.is_empty() && operations.is_empty() && resources.named().is_empty() && host.is_none()
    }
}

/// An ACL in Kafka's words.
#[derive(Serialize)]
struct Listed {
    permission: &'static str,
    principal: String,
    operation: &'static str,
    resource: &'static str,
    name: String,
    pattern: &'static str,
    host: String,
}

impl From<&Acl> for Listed {
    fn from(acl: &Acl) -> Self {
        Self {
            permission: acl.permission.as_str(),
            principal: acl.principal.to_string(),
            operation: acl.operation.as_str(),
            resource: acl.resource.kind.as_str(),
            name: acl.resource.name.clone(),
            pattern: acl.resource.matches.as_str(),
            host: acl.host.map_or_else(|| "*".into(), |host| host.to_string()),
        }
    }
}

impl Row for Listed {
    const HEAD: &'static [&'static str] = &["PERMISSION", "PRINCIPAL", "OPERATION", "RESOURCE", "NAME", "HOST"];

    fn cells(&self) -> Vec<String> {
        let is_prefix = self.pattern == NameMatch::Prefixed.as_str();
        let name = if is_prefix { format!("{}…", self.name) } else { self.name.clone() };
        let words = [self.permission, &self.principal, self.operation, self.resource, &name, &self.host];
        words.map(str::to_owned).to_vec()
    }
}

pub(crate) fn acls(options: &At<Command>, output: &mut Output) -> Result<(), Failure> {
    // The first one is added before anybody serves the directory.
    let missing = if matches!(options.command, Command::Add(_)) { Missing::Made } else { Missing::Refused };
    let tell = |acls: &[Acl], output: &mut Output| output.table(&acls.iter().map(Listed::from).collect::<Vec<_>>());
    match &options.command {
        Command::List { principal, resources } => {
            let mut store = options.target.open(missing)?;
            let mut listed = store.acls()?;
            let named = resources.named();
            listed.retain(|acl| {
                let is_about = |who: &Principal| acl.principal == *who || acl.principal == Principal::everybody();
                principal.as_ref().is_none_or(is_about)
                    && (named.is_empty() || named.iter().any(|resource| acl.resource.fits(resource)))
            });
            tell(&listed, output)?;
            store.close()
        }
        Command::Add(rule) => {
            let acls = rule.acls()?;
            let mut store = options.target.open(missing)?;
            let is_first = store.acls()?.is_empty();
            store.add_acls(&acls)?;
            tell(&acls, output)?;
            if is_first && !output.is_json() {
                note("from now on, what no ACL allows is denied to all but super users");
            }
            store.close()
        }
        Command::Remove { rule, consent } => {
            if rule.is_empty() {
                return Err(Failure::usage(
                    "it is not said which; `--allow NAME` removes all that allow somebody something",
                ));
            }
            let mut store = options.target.open(missing)?;
            let known = store.acls()?;
            let gone: Vec<Acl> = known.iter().filter(|acl| rule.fits(acl)).cloned().collect();
            if gone.is_empty() {
                let words = "there is no such ACL; `headwater acls list` shows them";
                return Err(Failure::new(Exit::NotFound, "unknown_acl", words));
            }
            consent.ask(&format!("remove {} ACL(s)", gone.len()))?;
            store.remove_acls(&gone)?;
            output.removed(&gone.iter().map(Listed::from).collect::<Vec<_>>())?;
            if gone.len() == known.len() {
                note(
                    "no ACL is left, and what nobody allows stays denied: `headwater acls add --allow '*' --operation all \
                     --topic '*' --group '*' --cluster` allows everybody everything",
                );
            }
            store.close()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_operation_that_is_offered_is_one() {
        for name in OPERATIONS {
            assert!(name.parse::<Operation>().is_ok(), "{name}");
        }
    }
}
