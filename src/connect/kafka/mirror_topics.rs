//! Finds the remote topics of a mirror, and keeps their local topics in step with them.

use std::fmt;
use std::time::Duration;

use crate::clients::consumer::subscription::glob_matches;
use crate::common::config::{Start, TopicConfig};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{PartitionId, TopicId, TopicName};
use crate::connect::kafka::config::{KafkaConfig, topic_name};
use crate::connect::kafka::mirror_state::{MirrorState, PartitionState};
use crate::connect::kafka::remote::{Remote, check_distinct};
use crate::connect::kafka::settings::{self, Settings};
use crate::connect::kafka::via::Hop;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::platform::time::Deadline;
use crate::remote::client::error::ClientError;

/// The interval at which the settings of the remote topics are read again.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Options {
    pub(super) config: KafkaConfig,
    pub(super) topics: Vec<String>,
    pub(super) patterns: Vec<String>,
    pub(super) groups: Vec<String>,
    pub(super) start: Start,
    pub(super) topic_prefix: String,
    pub(super) allows_data_loss: bool,
    pub(super) has_via_header: bool,
    pub(super) copies_settings: bool,
}

impl Options {
    /// Reports `loss`, and stops its topic unless it is allowed.
    pub(super) fn accept(&self, context: &Context, loss: fmt::Arguments<'_>) -> Result<(), Trouble> {
        if self.allows_data_loss {
            context.control.passed_gap(loss.to_string());
            return Ok(());
        }
        Err(Trouble::Topic(ConnectorError::gap(format!(
            "{loss}; to continue with what the remote topic has now, start the pipeline with `allow_data_loss`; for an \
             exact copy, drop the pipeline, delete its local topics and start it again"
        ))))
    }

    /// Returns whether a pattern selects the remote topic `name`. A copy of one of the source's own local topics, which a
    /// pipeline in the other direction has made, would get ever longer names.
    fn matches(&self, name: &str, local: &SortedSet<String>) -> bool {
        let is_own = |(at, _): (usize, _)| {
            let is_at_word = !name[..at].ends_with(char::is_alphanumeric);
            !self.topic_prefix.is_empty() && is_at_word && local.contains(&name[at..])
        };
        !name.starts_with("__")
            && self.patterns.iter().any(|pattern| glob_matches(pattern, name))
            && !name.match_indices(&self.topic_prefix).any(is_own)
    }
}

/// An error, with what it stops.
pub(super) enum Trouble {
    Topic(ConnectorError),
    Session(ConnectorError),
}

impl From<ClientError> for Trouble {
    fn from(error: ClientError) -> Self {
        if error.code().is_some() { Self::Topic(error.into()) } else { Self::Session(error.into()) }
    }
}

pub(super) fn missing(topic: &str) -> ConnectorError {
    ConnectorError::retry(format!("the remote topic {topic} does not exist; create it, or remove it from the source"))
}

/// A remote topic that is being mirrored.
pub(super) struct Mirrored {
    pub(super) local: TopicName,
    pub(super) hop: Hop,
    /// The size of a record above which the local topic's limit is raised.
    pub(super) record_bytes_max: usize,
    /// The remote topic's ID and partition count.
    shape: (TopicId, PartitionId),
    settings_due: Deadline,
}

/// The selected remote topics.
#[derive(Default)]
pub(super) struct MirrorTopics {
    pub(super) mirrored: SortedMap<TopicName, Mirrored>,
    /// The topics that are not read. Those with a gap stay here until the pipeline is started again.
    pub(super) troubles: SortedMap<TopicName, ConnectorError>,
    /// Whether the pipeline has looked at the remote topics before, also in an earlier run.
    pub(super) has_started: bool,
    /// Whether it has done so since it connected.
    pub(super) has_looked: bool,
}

impl MirrorTopics {
    /// Stops reading one topic. Returns the error if it concerns them all.
    pub(super) fn note(&mut self, topic: &TopicName, outcome: Result<(), Trouble>) -> Result<(), ConnectorError> {
        match outcome {
            Ok(()) => {}
            Err(Trouble::Session(error)) => return Err(error),
            Err(Trouble::Topic(error)) => {
                self.mirrored.remove(topic);
                self.troubles.insert(topic.clone(), error);
            }
        }
        Ok(())
    }

    /// Fails if there are topics, and none can be read. The error is a gap only if all have one.
    pub(super) fn check_any_readable(&self) -> Result<(), ConnectorError> {
        let first = self.troubles.values().min_by_key(|error| matches!(error, ConnectorError::Gap(_)));
        first.filter(|_| self.mirrored.is_empty()).cloned().map_or(Ok(()), Err)
    }

    /// Compares the remote topics with `state`, and creates or changes their local topics.
    pub(super) fn discover(
        &mut self,
        (options, remote): (&Options, &mut Remote),
        state: &mut MirrorState,
        out: &mut Emitter<'_>,
    ) -> Result<(), ConnectorError> {
        let context = out.context().clone();
        let (names, is_cached) = self.select(options, remote, &context)?;
        let gone = self.mirrored.extract_if(.., |name, _| !names.contains(name));
        let mut gone = Vec::from_iter(gone.map(|(name, _)| name.to_string()));
        if !std::mem::replace(&mut self.has_looked, true) {
            let selected = SortedSet::from_iter(names.iter().map(TopicName::as_str));
            let is_gone =
                |name: &&String| !selected.contains(name.as_str()) && options.matches(name, &SortedSet::new());
            gone.extend(state.topics.keys().filter(is_gone).cloned());
        }
        context.control.warn(gone.iter().map(|name| {
            format!("the remote topic {name} has gone, with any records that were not read; its local topic stays")
        }));
        let before = std::mem::take(&mut self.troubles);
        self.troubles.extend(before.into_iter().filter(|(_, error)| matches!(error, ConnectorError::Gap(_))));

        let (mut next, mut changed) = (state.clone(), Vec::new());
        for name in names {
            if !self.troubles.contains_key(&name) {
                let found = self.examine(&name, is_cached, (options, remote), (&mut next, &context));
                let outcome = found.map(|found| changed.extend(found.map(|found| (name.clone(), found))));
                self.note(&name, outcome)?;
            }
        }
        // A restart must use the same streams, must not resolve `Latest` again, and must know which topics are its own.
        let earlier = std::mem::replace(state, next);
        if earlier != *state || !self.has_started {
            out.commit(state.encode())?;
        }
        self.has_started = true;
        for (name, (local, id, count)) in changed {
            let [before, now] =
                [&earlier, state].map(|state| state.settings.get(name.as_str()).cloned().unwrap_or_default());
            let configure = |config: &mut TopicConfig| {
                config.partitions = config.partitions.max(count);
                settings::apply(config, &before, &now);
            };
            let mirrored = out.configure_topic(local.as_str(), configure).and_then(|topic| {
                let (hop, limit) = (Hop::new(&context, id, topic.id())?, topic.known_config().max_message_bytes);
                // A limit below the default is the operator's choice.
                let record_bytes_max =
                    if limit < TopicConfig::default().max_message_bytes { usize::MAX } else { limit as usize };
                let settings_due = Deadline::after(SETTINGS_INTERVAL);
                Ok(Mirrored { local, hop, record_bytes_max, shape: (id, count), settings_due })
            });
            let outcome = mirrored.map(|mirrored| _ = self.mirrored.insert(name.clone(), mirrored));
            self.note(&name, outcome.map_err(Trouble::Topic))?;
        }
        Ok(())
    }

    /// Returns the names of the selected topics, and whether the client has new metadata for those that are mirrored.
    fn select(
        &mut self,
        options: &Options,
        remote: &mut Remote,
        context: &Context,
    ) -> Result<(SortedSet<TopicName>, bool), ConnectorError> {
        let mut names = options.topics.iter().map(|name| topic_name(name)).collect::<Result<SortedSet<_>, _>>()?;
        remote.client.forget_leaders();
        // One request serves all topics. If it fails, the requests for the single topics find the cause.
        let healthy = Vec::from_iter(
            names
                .iter()
                .chain(self.mirrored.keys())
                .filter(|it| !self.troubles.contains_key(*it))
                .collect::<SortedSet<_>>(),
        );
        let is_cached = remote.client.refresh_metadata(Some(&healthy)).is_ok();
        if !options.patterns.is_empty() {
            let local = context.ownership.broker().known_topics().iter().map(ToString::to_string).collect();
            let all = remote.retry(|client| client.topics())?;
            names.extend(all.into_iter().filter(|name| options.matches(name.as_str(), &local)));
            let notice = format!("no remote topic matches {}", options.patterns.join(", "));
            context.control.set_notice(names.is_empty().then_some(notice));
        }
        Ok((names, is_cached))
    }

    /// Updates the state of one topic. If its local topic needs attention, returns that with the remote ID and partition
    /// count.
    fn examine(
        &self,
        name: &TopicName,
        is_cached: bool,
        (options, remote): (&Options, &mut Remote),
        (state, context): (&mut MirrorState, &Context),
    ) -> Result<Option<(TopicName, TopicId, PartitionId)>, Trouble> {
        let cached = is_cached.then(|| remote.client.topic_metadata(name).ok()).flatten();
        let found = match cached.filter(|topic| !topic.leaders.is_empty()) {
            Some(topic) => Some((topic.id, topic.leaders.len() as PartitionId)),
            None => remote.describe(name)?,
        };
        let Some((id, count)) = found else {
            state.topics.entry(name.to_string()).or_default();
            return Err(Trouble::Topic(missing(name.as_str())));
        };
        if self.mirrored.get(name).is_some_and(|it| it.shape == (id, count) && it.settings_due.left().is_some()) {
            return Ok(None);
        }
        let local = topic_name(&format!("{}{name}", options.topic_prefix)).map_err(Trouble::Topic)?;
        let local_id = context.ownership.broker().topic(local.as_str()).open().map(|local| local.id()).ok();
        check_distinct(name, id, local_id).map_err(Trouble::Topic)?;
        let is_own = local_id.is_none() || state.settings.contains_key(name.as_str());
        let settings = is_own.then(|| read_settings(name, options, remote, context)).transpose()?;

        let stored = state.topics.get(name.as_str());
        let (is_new, mut known) = (stored.is_none(), stored.cloned().unwrap_or_default());
        let has_ids = known.id != 0 && id.0 != 0;
        let is_replaced = if has_ids { known.id != id.0 } else { (count as usize) < known.partitions.len() };
        if is_new || is_replaced {
            // A topic that a pattern finds after the first start is new, and has no older records to skip.
            let is_listed = options.topics.iter().any(|listed| listed == name.as_str());
            let start = if is_new && (is_listed || !self.has_started) { options.start } else { Start::Earliest };
            let offsets = remote.retry(|client| client.offsets(name, start))?.into_iter();
            if is_replaced {
                let loss = "was deleted and created again, and the old one may have had unread records";
                options.accept(context, format_args!("the remote topic {name} {loss}"))?;
            }
            known.partitions = offsets
                .map(|offset| PartitionState::new(&mut state.streams, offset, start == Start::Earliest))
                .collect();
        }
        known.id = if id.0 == 0 && !is_replaced { known.id } else { id.0 };
        let partitions = known.partitions.len().max(count as usize);
        known.partitions.resize_with(partitions, || PartitionState::new(&mut state.streams, 0, false));
        state.topics.insert(name.to_string(), known);
        if let Some(settings) = settings {
            let copied = state.settings.entry(name.to_string()).or_default();
            settings.into_iter().for_each(|settings| *copied = settings);
        }
        Ok(Some((local, id, count)))
    }
}

/// Returns the settings to copy from a remote topic, or `None` if the broker does not tell them.
fn read_settings(
    name: &TopicName,
    options: &Options,
    remote: &mut Remote,
    context: &Context,
) -> Result<Option<Settings>, ClientError> {
    match remote.retry(|client| client.describe_settings(name.as_str())) {
        Ok(all) => Ok(Some(settings::to_copy(
            all.into_iter().map(|it| (it.name, it.value, it.is_own)),
            options.copies_settings,
        ))),
        Err(error) if error.is_retriable() => Err(error),
        Err(error) => {
            let is_new = context.ownership.broker().topic(&format!("{}{name}", options.topic_prefix)).open().is_err();
            let warning =
                format!("cannot copy the settings of {name} ({error}); allow this user DescribeConfigs on it");
            context.control.warn(is_new.then_some(warning));
            Ok(None)
        }
    }
}
