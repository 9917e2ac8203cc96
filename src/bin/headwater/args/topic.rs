//! The topic of a command, which is either its first operand or the value of `-t`/`--topic`.

use std::ffi::{OsStr, OsString};

use clap::Args;
use headwater::{TopicConfig, TopicName};

use crate::exit::Failure;

/// The one topic of a command that has no other operand.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct TopicArg {
    /// Topic name
    #[arg(value_name = "TOPIC")]
    topic_operand: Option<String>,
    /// Topic name, instead of the operand
    #[arg(long, short, value_name = "TOPIC")]
    topic: Option<String>,
}

impl TopicArg {
    pub(crate) fn is_given(&self) -> bool {
        self.topic.is_some() || self.topic_operand.is_some()
    }

    pub(crate) fn name(&self) -> Result<TopicName, Failure> {
        parse_topic(self.topic.as_ref().or(self.topic_operand.as_ref()).ok_or_else(missing_topic)?)
    }
}

/// The topics of a command that takes one or more, and has no other operand.
#[derive(Args)]
#[group(required = true, multiple = true)]
pub(crate) struct TopicsArg {
    /// Topic names, separated by spaces or commas
    #[arg(value_name = "TOPIC", value_delimiter = ',')]
    topic_operands: Vec<String>,
    /// Topic name, instead of an operand; can be repeated
    #[arg(long = "topic", short, alias = "topics", value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
}

impl TopicsArg {
    /// Returns each topic once, in the order given.
    pub(crate) fn names(&self) -> Result<Vec<TopicName>, Failure> {
        let mut names = Vec::new();
        for name in self.topic_operands.iter().chain(&self.topics) {
            let name = parse_topic(name)?;
            if !names.contains(&name) {
                names.push(name);
            }
        }
        Ok(names)
    }
}

/// Returns the topic and the other operand of a command of the form `TOPIC [OTHER]` or `--topic TOPIC [OTHER]`.
/// `option` is the value of `--topic`, and `operands` are the command's two positional arguments.
pub(crate) fn topic_and_operand<'a>(
    option: Option<&str>,
    operands: [&'a Option<OsString>; 2],
) -> Result<(TopicName, Option<&'a OsStr>), Failure> {
    match (option, operands.map(Option::as_deref)) {
        (Some(topic), [other, None]) => Ok((parse_topic(topic)?, other)),
        (Some(topic), [_, Some(extra)]) => Err(Failure::usage(format!(
            "unexpected operand {extra:?}; the topic is already given by --topic {topic}, so only one operand may follow"
        ))),
        (None, [Some(topic), other]) => Ok((parse_topic(&topic.to_string_lossy())?, other)),
        (None, [None, _]) => Err(missing_topic()),
    }
}

pub(crate) fn parse_topic(name: &str) -> Result<TopicName, Failure> {
    Ok(TopicName::new(name).map_err(headwater::Error::from)?)
}

fn missing_topic() -> Failure {
    Failure::usage("no topic was given; pass it as the first operand, or with --topic TOPIC")
}

/// Fails if the `stored` settings of an existing topic delete records that the `named` ones keep.
pub(crate) fn check_records_are_kept(
    topic: &TopicName,
    stored: &TopicConfig,
    named: &[(String, String)],
) -> headwater::Result<()> {
    let mut wanted = stored.clone();
    for (name, value) in named {
        // The broker judges the settings, and another one may have some that Headwater lacks.
        let _ = wanted.set(name, value);
    }
    wanted.check_kept_by(topic.as_str(), stored)
}
