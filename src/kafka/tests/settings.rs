//! Tests of the config APIs. The expected values come from Kafka's `LogConfig`, `GroupConfig`, `ConfigDef`,
//! `ConfigHelper` and `ConfigAdminManager`.

use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::config::group::ShareOffsetReset;
use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::handlers::config_resources::list_config_resources;
use crate::kafka::handlers::configs::{
    BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, TOPIC, alter_configs, describe_configs, incremental_alter_configs,
};
use crate::wire::protocol::error_code::{
    INVALID_CONFIG, INVALID_REQUEST, INVALID_TOPIC_EXCEPTION, UNKNOWN_TOPIC_OR_PARTITION, UNSUPPORTED_VERSION,
};
use crate::wire::protocol::messages::config_resources::ListConfigResourcesRequest;
use crate::wire::protocol::messages::configs::{
    AlterConfigsRequest, AlterConfigsResource, AlterableConfig, DescribeConfigsRequest, DescribeConfigsResource,
    DescribeConfigsResourceResult, DescribeConfigsResult, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResource, IncrementalAlterableConfig,
};

const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// A resource's type and name.
type Target = (i8, &'static str);
/// A setting's name, an operation and its operand.
type Op = (&'static str, i8, Option<&'static str>);

const A: Target = (TOPIC, "a");

fn session() -> RequestContext {
    let broker = Broker::in_memory().expect("a broker");
    broker.topic("a").partitions(3).create().expect("a new topic");
    RequestContext::for_test(&broker)
}

fn describe_request((resource_type, name): Target) -> DescribeConfigsRequest<'static> {
    let resources = vec![DescribeConfigsResource { resource_type, resource_name: name.into(), ..Default::default() }];
    DescribeConfigsRequest { resources, include_synonyms: true, include_documentation: true, ..Default::default() }
}

fn alter_request((resource_type, name): Target, ops: &[Op]) -> IncrementalAlterConfigsRequest<'static> {
    let config = |&(name, config_operation, value): &Op| IncrementalAlterableConfig {
        name: name.into(),
        config_operation,
        value: value.map(Into::into),
        ..Default::default()
    };
    let (resource_name, configs) = (name.into(), ops.iter().map(config).collect());
    let resource = IncrementalAlterConfigsResource { resource_type, resource_name, configs, ..Default::default() };
    IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() }
}

fn described(session: &RequestContext, target: Target) -> DescribeConfigsResult<'static> {
    run(describe_configs(session, describe_request(target), 4)).expect("an answer").results.remove(0)
}

fn entry(session: &RequestContext, target: Target, name: &str) -> DescribeConfigsResourceResult<'static> {
    described(session, target).configs.into_iter().find(|entry| entry.name == name).expect("it is described")
}

/// Returns a setting's value and source.
fn value(session: &RequestContext, target: Target, name: &str) -> (String, i8) {
    let entry = entry(session, target, name);
    (entry.value.expect("it has a value").into_owned(), entry.config_source)
}

fn codes(session: &RequestContext, request: IncrementalAlterConfigsRequest<'_>) -> Vec<i16> {
    let response = run(incremental_alter_configs(session, request, 1)).expect("an answer");
    response.responses.iter().map(|response| response.error_code).collect()
}

fn alter(session: &RequestContext, target: Target, ops: &[Op]) -> i16 {
    codes(session, alter_request(target, ops))[0]
}

fn set(session: &RequestContext, target: Target, name: &'static str, value: &'static str) -> i16 {
    alter(session, target, &[(name, SET, Some(value))])
}

/// Replaces the whole configuration with AlterConfigs.
fn replace(session: &RequestContext, target: Target, ops: &[Op], validate_only: bool) -> i16 {
    let config = |&(name, _, value): &Op| AlterableConfig {
        name: name.into(),
        value: value.map(Into::into),
        ..Default::default()
    };
    let (resource_type, resource_name, configs) = (target.0, target.1.into(), ops.iter().map(config).collect());
    let resource = AlterConfigsResource { resource_type, resource_name, configs, ..Default::default() };
    let request = AlterConfigsRequest { resources: vec![resource], validate_only, ..Default::default() };
    run(alter_configs(session, request, 2)).expect("an answer").responses[0].error_code
}

#[test]
fn every_kafka_topic_setting_comes_back_as_the_topics_own() {
    let session = session();
    // All settings of Kafka 4.4, nearly all with its default.
    let settings = "cleanup.policy=delete compression.gzip.level=-1 compression.lz4.level=9 compression.type=producer \
        compression.zstd.level=3 delete.retention.ms=86400000 file.delete.delay.ms=60000 \
        flush.messages=9223372036854775807 flush.ms=9223372036854775807 follower.replication.throttled.replicas= \
        index.interval.bytes=4096 leader.replication.throttled.replicas= local.retention.bytes=-2 local.retention.ms=-2 \
        max.compaction.lag.ms=9223372036854775807 max.message.bytes=1048588 message.timestamp.after.max.ms=3600000 \
        message.timestamp.before.max.ms=9223372036854775807 message.timestamp.type=CreateTime \
        min.cleanable.dirty.ratio=0.5 min.compaction.lag.ms=0 min.insync.replicas=1 preallocate=false \
        remote.log.copy.disable=true remote.log.delete.on.disable=true remote.storage.enable=false retention.bytes=-1 \
        retention.ms=604800000 segment.bytes=1073741824 segment.index.bytes=10485760 segment.jitter.ms=0 \
        segment.ms=604800000 unclean.leader.election.enable=false errors.deadletterqueue.group.enable=true \
        max.decompressed.message.bytes=2147483639 remote.copy.lag.bytes=-1 remote.copy.lag.ms=0";
    let settings: Vec<_> = settings.split(' ').map(|pair| pair.split_once('=').unwrap()).collect();
    for &(name, given) in &settings {
        let default = value(&session, A, name);
        assert_eq!(default.1, 5, "{name}");
        assert_eq!((set(&session, A, name, given), value(&session, A, name)), (0, (given.into(), 1)), "{name}");
        assert_eq!((alter(&session, A, &[(name, DELETE, None)]), value(&session, A, name)), (0, default), "{name}");
    }
    let mut others = described(&session, A).configs;
    assert!(others.iter().all(|entry| !entry.read_only && entry.documentation.is_some()));
    others.retain(|entry| settings.iter().all(|(name, _)| entry.name != *name));
    let others: Vec<_> = others.iter().map(|entry| &*entry.name).collect();
    assert_eq!(others, ["disk.priority", "retention.consumed", "retention.records"]);
}

#[test]
fn topic_values_are_parsed_and_described_as_in_kafka() {
    let session = session();
    let valid = [
        ("cleanup.policy", " delete , compact,delete", "delete,compact"),
        ("cleanup.policy", "", ""),
        ("retention.ms", "+0604800000\t", "604800000"),
        ("retention.ms", "9223372036854775807", "9223372036854775807"),
        ("retention.ms", "never", "-1"),
        ("retention.bytes", "-2", "-2"),
        ("unclean.leader.election.enable", "True", "true"),
        ("flush.ms", "0", "0"),
        ("min.cleanable.dirty.ratio", ".005", "0.005"),
        ("min.cleanable.dirty.ratio", "0.0001", "1.0E-4"),
        ("min.cleanable.dirty.ratio", "1", "1.0"),
        ("max.message.bytes", "100", "100"),
        ("max.message.bytes", "2147483647", "2147483647"),
        ("segment.bytes", "2147483647", "2147483647"),
        ("compression.type", " zstd ", "zstd"),
        ("leader.replication.throttled.replicas", "0:1, 1:2", "0:1,1:2"),
        ("leader.replication.throttled.replicas", "*", "*"),
    ];
    for (name, given, reply) in valid {
        assert_eq!((set(&session, A, name, given), value(&session, A, name)), (0, (reply.into(), 1)), "{name}={given}");
    }
    assert_eq!(set(&session, A, "max.compaction.lag.ms", "10"), 0);
    let before = described(&session, A);
    let invalid = "cleanup.policy=Delete cleanup.policy=delete, retention.ms=-2 retention.ms=9223372036854775808 \
        retention.ms=1.0 flush.ms=-1 flush.messages=0 segment.ms=0 segment.bytes=1024 segment.bytes=2147483648 \
        max.message.bytes=-1 min.cleanable.dirty.ratio=1.01 min.insync.replicas=0 compression.type=GZIP \
        compression.type=none compression.gzip.level=0 compression.lz4.level=18 compression.zstd.level=23 preallocate=1 \
        segment.index.bytes=3 segment.jitter.ms=-1 local.retention.ms=-3 max.compaction.lag.ms=-1 \
        min.compaction.lag.ms=11 message.timestamp.after.max.ms=-1 leader.replication.throttled.replicas=*,0:1 \
        remote.storage.enable=true remote.copy.disable=false partitions=9 atomic.batches=true";
    for (name, given) in invalid.split(' ').map(|pair| pair.split_once('=').unwrap()) {
        assert_eq!(set(&session, A, name, given), INVALID_CONFIG, "{name}={given}");
    }
    assert_eq!(described(&session, A), before);
}

#[test]
fn synonyms_name_the_broker_setting() {
    let session = session();
    assert_eq!(set(&session, A, "retention.bytes", "5"), 0);
    let entry = entry(&session, A, "retention.bytes");
    let synonyms: Vec<_> = entry.synonyms.iter().map(|it| (&*it.name, it.value.as_deref(), it.source)).collect();
    assert_eq!(synonyms, [("retention.bytes", Some("5"), 1), ("log.retention.bytes", Some("-1"), 5)]);
    assert_eq!(entry.config_type, 5);
    let mut request = DescribeConfigsRequest { resources: describe_request(A).resources, ..Default::default() };
    request.resources[0].configuration_keys = Some(vec!["retention.bytes".into(), "banana".into()]);
    let plain = run(describe_configs(&session, request, 4)).unwrap().results.remove(0).configs;
    assert_eq!(plain, [DescribeConfigsResourceResult { synonyms: Vec::new(), documentation: None, ..entry }]);
}

#[test]
fn lists_are_appended_to_and_legacy_alter_resets_the_rest() {
    let session = session();
    let change = |operation, items| {
        assert_eq!(alter(&session, A, &[("cleanup.policy", operation, Some(items))]), 0);
        value(&session, A, "cleanup.policy").0
    };
    assert_eq!(change(APPEND, "compact,delete"), "delete,compact");
    assert_eq!(change(SUBTRACT, "delete"), "compact");
    assert_eq!(change(SUBTRACT, "compact"), "");
    let policy = session.topic("a").unwrap().config().expect("known").cleanup_policy;
    assert!(!policy.compacts() && !policy.deletes());
    let retention = [("retention.ms", SET, Some("1000"))];
    assert_eq!((replace(&session, A, &retention, true), value(&session, A, "retention.ms")), (0, ("-1".into(), 5)));
    assert_eq!((replace(&session, A, &retention, false), value(&session, A, "retention.ms")), (0, ("1000".into(), 1)));
    assert_eq!(value(&session, A, "cleanup.policy"), ("delete".into(), 5));
    assert_eq!(session.topic("a").unwrap().config().expect("known").partitions, 3);
}

#[test]
fn malformed_requests_get_kafka_codes() {
    let session = session();
    let good = ("retention.ms", SET, Some("1"));
    let cases: [(Target, &[Op], i16); 13] = [
        (A, &[good, good], INVALID_REQUEST),
        (A, &[("retention.ms", SET, None)], INVALID_REQUEST),
        (A, &[("retention.ms", APPEND, Some("1"))], INVALID_CONFIG),
        (A, &[good, ("banana", SET, Some("1"))], INVALID_CONFIG),
        (A, &[("banana", DELETE, None)], 0),
        ((TOPIC, ""), &[good], INVALID_REQUEST),
        ((TOPIC, "a/b"), &[good], INVALID_TOPIC_EXCEPTION),
        ((TOPIC, "b"), &[good], UNKNOWN_TOPIC_OR_PARTITION),
        ((TOPIC, "b"), &[("retention.ms", SET, Some("soon"))], INVALID_CONFIG),
        ((GROUP, ""), &[], INVALID_REQUEST),
        ((BROKER_LOGGER, "0"), &[("kafka", SET, Some("INFO"))], INVALID_CONFIG),
        ((CLIENT_METRICS, "m"), &[("interval.ms", SET, Some("1000"))], INVALID_REQUEST),
        ((99, "a"), &[good], INVALID_REQUEST),
    ];
    for (target, ops, code) in cases {
        assert_eq!(alter(&session, target, ops), code, "{target:?} {ops:?}");
    }
    assert_eq!(replace(&session, A, &[("retention.ms", SET, None)], false), INVALID_REQUEST);
    let mut twice = alter_request(A, &[good]);
    twice.resources.push(twice.resources[0].clone());
    assert_eq!(codes(&session, twice), [INVALID_REQUEST; 2]);
    assert_eq!(value(&session, A, "retention.ms").1, 5);

    let targets = [(TOPIC, "b"), (TOPIC, "a/b"), (BROKER, "7"), (BROKER_LOGGER, ""), (GROUP, ""), (BROKER_LOGGER, "0")];
    assert_eq!(targets.map(|target| described(&session, target).error_code), [3, 17, 42, 42, 42, 0]);
    let mut request = describe_request(A);
    request.resources.extend(describe_request((99, "a")).resources);
    let results = run(describe_configs(&session, request, 4)).unwrap().results;
    assert_eq!([results[0].error_code, results[1].error_code], [INVALID_REQUEST; 2]);
}

#[test]
fn group_settings_are_validated_described_and_listed() {
    let (session, group) = (session(), (GROUP, "jobs"));
    let list = |resource_types: &[i8], version| {
        let request = ListConfigResourcesRequest { resource_types: resource_types.into(), ..Default::default() };
        let response = run(list_config_resources(&session, request, version)).unwrap();
        let listed = response.config_resources.iter().map(|it| format!("{}:{}", it.resource_type, it.resource_name));
        (response.error_code, listed.collect::<Vec<_>>().join(" "))
    };
    assert_eq!(value(&session, group, "share.auto.offset.reset"), ("latest".into(), 5));
    assert_eq!(set(&session, group, "share.auto.offset.reset", " earliest"), 0);
    assert_eq!(value(&session, group, "share.auto.offset.reset"), ("earliest".into(), 8));
    let invalid = [("share.auto.offset.reset", "none"), ("share.delivery.count.limit", "11"), ("retention.ms", "1")];
    assert_eq!(invalid.map(|(name, value)| set(&session, group, name, value)), [INVALID_CONFIG; 3]);
    assert_eq!(replace(&session, group, &[], true), 0);
    assert_eq!(session.broker().group_config("jobs").share_auto_offset_reset, ShareOffsetReset::Earliest);
    assert_eq!(list(&[], 1), (0, "2:a 4:0 8:0 32:jobs".into()));
    assert_eq!([list(&[], 0), list(&[TOPIC, 1], 1)], [(0, String::new()), (UNSUPPORTED_VERSION, String::new())]);
    assert_eq!((replace(&session, group, &[], false), list(&[GROUP], 1)), (0, (0, String::new())));
}

#[test]
fn broker_accepts_only_settings_that_cannot_matter() {
    let (session, node, all) = (session(), (BROKER, "0"), (BROKER, ""));
    assert_eq!(value(&session, node, "log.cleanup.policy"), ("delete".into(), 5));
    let listeners = entry(&session, node, "advertised.listeners");
    assert!(
        listeners.read_only && listeners.config_source == 4 && listeners.value.unwrap().starts_with("PLAINTEXT://")
    );
    assert_eq!(described(&session, all).configs, []);
    assert_eq!(set(&session, all, "background.threads", "12"), 0);
    assert_eq!([all, node].map(|it| value(&session, it, "background.threads")), [("12".into(), 3), ("12".into(), 3)]);
    assert_eq!(set(&session, node, "background.threads", "9"), 0);
    assert_eq!(value(&session, node, "background.threads"), ("9".into(), 2));
    let refused =
        [(node, "background.threads", "x"), (node, "log.retention.ms", "1"), ((BROKER, "7"), "num.io.threads", "9")];
    assert_eq!(refused.map(|(target, name, value)| set(&session, target, name, value)), [INVALID_REQUEST; 3]);
}

#[test]
fn each_resource_type_needs_its_own_permission() {
    let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
    let (session, group) = (RequestContext::for_test(&broker), (GROUP, "jobs"));
    let try_both = |target| [described(&session, target).error_code, alter(&session, target, &[])];
    let targets = [A, group, (BROKER, "0"), (BROKER_LOGGER, "0"), (CLIENT_METRICS, "m")];
    assert_eq!(targets.map(try_both), [[29; 2], [30; 2], [31; 2], [31; 2], [31; 2]]);
    assert_eq!(run(list_config_resources(&session, ListConfigResourcesRequest::default(), 1)).unwrap().error_code, 31);
    for (operation, expected) in [(Operation::DescribeConfigs, [0, 30]), (Operation::AlterConfigs, [0, 0])] {
        broker.acls().add([Acl::allow(Principal::anonymous(), operation, Resource::group("jobs"))]).unwrap();
        assert_eq!(try_both(group), expected);
    }
}
