//! Logins, TLS, ACLs and quotas of a remote broker.

use anyhow::Result;
use headwater::{
    Acl, AtomicBatch, Broker, Error, Operation, Principal, Quota, QuotaEntity, Record, Resource, Sasl, SaslMechanism,
};

use super::{Site, connect_within};
use crate::support::{TEST_TIMEOUT, reader, values};

const PASSWORD: &str = "open sesame";

#[test]
fn login_needs_the_right_password() -> Result<()> {
    let server = Broker::in_memory()?;
    server.users().add("shop", PASSWORD)?;
    let listener = server.port().sasl(Sasl::scram().and_plain()).allow_insecure().listen("127.0.0.1:0")?;
    let builder = || Broker::connect([listener.addr().to_string()]).insecure();
    for mechanism in [SaslMechanism::ScramSha256, SaslMechanism::Plain] {
        let remote = builder().user("shop", PASSWORD).sasl_mechanism(mechanism).open()?;
        remote.topic("t").open_or_create()?.producer()?.produce(Record::new("paid"))?;
    }
    for refused in [builder(), builder().user("shop", "wrong")] {
        assert_eq!(refused.open().unwrap_err().kind(), "authentication");
    }
    assert!(!format!("{:?}", builder().user("shop", PASSWORD)).contains(PASSWORD));
    Ok(())
}

#[test]
fn acls_deny_every_operation_with_its_name() -> Result<()> {
    let server = Broker::in_memory()?;
    server.users().add("shop", PASSWORD)?;
    let stored = server.topic("t").disk_priority(7).create()?;
    server.topic("secret").create()?;
    let allow = |operation| server.acls().add([Acl::allow(Principal::user("shop"), operation, Resource::topic("t"))]);
    allow(Operation::Describe)?;
    let listener = server.port().sasl(Sasl::scram()).allow_insecure().listen("127.0.0.1:0")?;
    let remote = Broker::connect([listener.addr().to_string()]).insecure().user("shop", PASSWORD).open()?;
    let topic = remote.topic("t").open()?;
    assert_eq!(remote.topics()?, [topic.name().clone()]);
    assert_eq!(topic.config().expect_err("it needs DescribeConfigs").kind(), "denied");
    assert_eq!(topic.partition_count(), 1);
    let (mut producer, mut atomic) = (topic.producer()?, AtomicBatch::new());
    atomic.produce(&mut producer, Record::new("v"))?;
    let denied = |error: Option<Error>| match error {
        Some(Error::Denied { principal, operation, .. }) if principal == "User:shop" => operation,
        other => panic!("{other:?}"),
    };
    let restricted = remote.as_principal(Principal::user("nobody"));
    assert!(matches!(restricted, Err(Error::Unsupported { .. })), "the handle would have the permissions of `shop`");
    assert!(remote.backup("copy").unwrap_err().to_string().contains("on the host that has the data"));
    assert_eq!(denied(remote.topic("secret").open().err()), "Describe");
    assert_eq!(denied(remote.delete_topic("t").err()), "Delete");
    assert_eq!(denied(topic.delete_records_before(0, 0).err()), "Delete");
    assert_eq!(denied(topic.alter(|config| config.partitions = 2).err()), "Alter");
    assert_eq!(denied(topic.alter(|config| config.disk_priority = 9).err()), "AlterConfigs");
    assert_eq!(denied(reader(&topic).poll(TEST_TIMEOUT).err()), "Read");
    assert_eq!(denied(producer.produce(Record::new("v")).err()), "Write");
    assert_eq!(denied(topic.producer_builder().build_idempotent("loader").err()), "Write");
    assert_eq!(denied(atomic.send().err().map(Error::from)), "Write");
    server.acls().add([Acl::allow(Principal::user("shop"), Operation::Describe, Resource::topic("new"))])?;
    assert_eq!(denied(remote.topic("new").create().err()), "Create");

    allow(Operation::Write)?;
    producer.produce(Record::new("allowed"))?;
    server.acls().remove(|acl| acl.operation == Operation::Write)?;
    assert_eq!(denied(producer.send_batch_if_next_offset(0, 1, &[Record::new("v")]).err()), "Write");
    assert_eq!(values(&stored), ["allowed"]);

    // A producer that may not read cannot tell a duplicate from the record of a second source.
    allow(Operation::Write)?;
    let mut loader = topic.producer_builder().build_idempotent("loader")?;
    loader.produce(1, Record::new("first source"))?;
    assert_eq!(denied(loader.produce(1, Record::new("second source")).err()), "Read");
    let mut trusting = topic.producer_builder().trust_sequence_numbers().build_idempotent("loader")?;
    assert!(!trusting.produce(1, Record::new("first source"))?.is_new());

    allow(Operation::Read)?;
    let mut consumer = reader(&topic);
    assert!(consumer.poll(TEST_TIMEOUT)?.is_some());
    // This poll leaves a fetch waiting at the broker.
    assert!(consumer.poll(std::time::Duration::from_millis(50))?.is_none());
    server.acls().remove(|acl| acl.operation == Operation::Read)?;
    stored.producer()?.produce(Record::new("secret"))?;
    assert_eq!(denied(consumer.poll(TEST_TIMEOUT).err()), "Read");
    Ok(())
}

/// The throttle time is longer than the request timeout, so a client that ignored it would time out.
#[test]
fn throttled_producer_waits() -> Result<()> {
    let site = Site::single();
    let stored = site.server.topic("t").create()?;
    let quota = Quota { produce_bytes: Some(10_000), ..Quota::default() };
    site.server.quotas().set(QuotaEntity::Topic(Some(stored.name().clone())), quota)?;
    let remote = connect_within(&site.nodes[0].0, std::time::Duration::from_secs(6));
    let mut producer = remote.topic("t").open()?.producer()?;
    producer.produce(Record::new(&vec![0; 100_000]))?;
    assert_eq!(producer.produce(Record::new("after the pause"))?.offset, 1);
    assert_eq!(stored.metrics()[0].batches_appended, 2);
    Ok(())
}

#[cfg(feature = "tls")]
#[test]
fn tls_is_server_only_or_mutual() -> Result<()> {
    use headwater::connect::TlsConfig;
    use headwater::{ClientAuth, Tls};

    use crate::tls::{Authority, VALID};

    let (authority, dir, server) = (Authority::new(), crate::support::directory(), Broker::in_memory()?);
    let identity = |name| {
        let signed = authority.sign(name, VALID);
        Tls::pem_bytes(&signed.certificate, &signed.key, &authority.certificate)
    };
    let trust = |name: &str, authority: &Authority| -> Result<TlsConfig> {
        std::fs::write(dir.path().join(name), &authority.certificate)?;
        Ok(TlsConfig::new().ca_file(dir.path().join(name)))
    };
    let open = server.port().tls(identity("broker")?).allow_insecure().listen("127.0.0.1:0")?;
    let mutual = server.port().tls(identity("broker")?).client_auth(ClientAuth::Required).listen("127.0.0.1:0")?;
    let to = |listener: &headwater::Listener| Broker::connect([listener.addr().to_string()]);
    for (name, builder) in [("a", to(&open).tls(trust("ours", &authority)?)), ("b", to(&mutual).tls(identity("shop")?))]
    {
        let topic = builder.open()?.topic(name).create()?;
        topic.producer()?.produce(Record::new("paid"))?;
        assert_eq!(values(&topic), ["paid"]);
    }
    for (builder, reason) in [
        (to(&open).insecure(), "requires TLS"),
        (to(&open).tls(trust("other", &Authority::new())?), "untrusted certificate"),
        (to(&mutual).tls(trust("ours", &authority)?), "client certificate"),
    ] {
        let error = builder.open().unwrap_err();
        assert!(error.kind() == "authentication" && error.to_string().contains(reason), "{error}");
    }
    Ok(())
}
