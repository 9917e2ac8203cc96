//! The keys of the Kafka connectors.

use headwater::connect::kafka::{Compression, KafkaConfig, KafkaSink, KafkaSource};
use headwater::connect::{ConnectorError, Sink, Source, TlsConfig};
use headwater::{SaslMechanism, Start};

use crate::pipeline_file::section::{Section, Validate, with};
use crate::pipeline_file::shared::{Url, require_tls, tls};

impl Validate for KafkaConfig {
    fn validate(&self) -> Result<(), ConnectorError> {
        self.validate()
    }
}

impl Validate for KafkaSource {
    fn validate(&self) -> Result<(), ConnectorError> {
        self.validate()
    }
}

impl Validate for KafkaSink {
    fn validate(&self) -> Result<(), ConnectorError> {
        self.validate()
    }
}

const MECHANISMS: [(&str, SaslMechanism); 3] = [
    ("scram-sha-256", SaslMechanism::ScramSha256),
    ("scram-sha-512", SaslMechanism::ScramSha512),
    ("plain", SaslMechanism::Plain),
];

const COMPRESSIONS: [(&str, Compression); 5] = [
    ("none", Compression::None),
    ("gzip", Compression::Gzip),
    ("snappy", Compression::Snappy),
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
];

fn config(section: &mut Section<'_>) -> KafkaConfig {
    let brokers = section.require::<Vec<Url>>("brokers").into_iter().map(|Url(address)| address);
    let config = section.validated("brokers", KafkaConfig::new(brokers));
    let tls = match (section.get("tls"), tls(section)) {
        (Some(true), None) => {
            require_tls(section, "tls");
            Some(TlsConfig::new())
        }
        (Some(false), Some(_)) => {
            section.refuse("tls", "is false, but there are certificate files; remove one or the other");
            None
        }
        (_, files) => files,
    };
    let mut config = with(config, tls, KafkaConfig::tls);
    let (mechanism, user, password) =
        (section.choice("sasl", &MECHANISMS), section.get::<String>("user"), section.secret("password"));
    if mechanism.is_some() || user.is_some() || password.is_some() {
        let (user, password) = (section.require::<String>("user"), section.require_secret("password"));
        config =
            section.validated("sasl", config.sasl(mechanism.unwrap_or(SaslMechanism::ScramSha256), user, password));
    }
    let config = section.apply(config, "client_id", |config, id: String| config.client_id(id));
    section.apply(config, "timeout", KafkaConfig::timeout)
}

pub(super) fn source(section: &mut Section<'_>) -> Box<dyn Source> {
    let config = config(section);
    if !section.has("topics_matching") {
        section.expect("topics");
    }
    let source = KafkaSource::new(config, section.get::<Vec<String>>("topics").unwrap_or_default());
    let source = section.validated("topics", source);
    let source = section.apply(source, "topics_matching", |source, patterns: Vec<String>| {
        patterns.into_iter().fold(source, KafkaSource::topics_matching)
    });
    let source = section.apply(source, "via_header", KafkaSource::via_header);
    let source = section.apply(source, "copy_topic_settings", KafkaSource::copy_topic_settings);
    let source = section.apply(source, "groups", |source, groups: Vec<String>| source.groups(groups));
    let start = section.choice("start", &[("earliest", Start::Earliest), ("latest", Start::Latest)]);
    let source = with(source, start, KafkaSource::start);
    let source = section.apply(source, "topic_prefix", |source, prefix: String| source.topic_prefix(prefix));
    Box::new(section.flag(source, "allow_data_loss", KafkaSource::allow_data_loss))
}

pub(super) fn sink(section: &mut Section<'_>) -> Box<dyn Sink> {
    let sink = KafkaSink::new(config(section));
    let sink = section.apply(sink, "remote_topic", |sink, topic: String| sink.topic(topic));
    let sink = section.apply(sink, "topic_prefix", |sink, prefix: String| sink.topic_prefix(prefix));
    let sink = with(sink, section.choice("compression", &COMPRESSIONS), KafkaSink::compression);
    let sink = section.flag(sink, "origin_header", KafkaSink::origin_header);
    let sink = section.flag(sink, "partition_by_key", KafkaSink::partition_by_key);
    let sink = section.apply(sink, "create_topics", KafkaSink::create_topics);
    let sink = section.apply(sink, "replication_factor", KafkaSink::replication_factor);
    let sink = section.apply(sink, "via_header", KafkaSink::via_header);
    let sink = section.apply(sink, "copy_topic_settings", KafkaSink::copy_topic_settings);
    let sink = section.apply(sink, "groups", |sink, groups: Vec<String>| sink.groups(groups));
    let sink = section.flag(sink, "exactly_once", KafkaSink::exactly_once);
    let sink = section.apply(sink, "offsets_topic", |sink, topic: String| sink.offsets_topic(topic));
    Box::new(
        section.apply(sink, "transactional_id_prefix", |sink, prefix: String| sink.transactional_id_prefix(prefix)),
    )
}
