//! TLS, logins and privileges.

use headwater::connect::{Secret, Sink, Source};
use headwater::{Acl, Operation, Principal, Resource, Sasl, SaslMechanism};

use super::*;
use crate::support::failure;

fn hub_with_logins(sasl: Sasl) -> Hub {
    let broker = broker();
    broker.users().add("alice", "open sesame").expect("a user");
    Hub { port: broker.port().sasl(sasl).allow_insecure().listen("127.0.0.1:0").expect("a listener"), broker }
}

fn alice(hub: &Hub, mechanism: SaslMechanism, password: &str) -> KafkaConfig {
    hub.config().sasl(mechanism, "alice", Secret::new(password))
}

#[test]
fn each_mechanism_logs_in_and_a_failed_login_says_what_to_do() {
    let (hub, gateway) = (hub_with_logins(Sasl::scram().and_plain()), broker_with(1));
    for (number, mechanism) in (0..).zip([SaslMechanism::Plain, SaslMechanism::ScramSha256, SaslMechanism::ScramSha512])
    {
        fill(&gateway, 0, number..number + 1);
        finish(&forward(&gateway, KafkaSink::new(alice(&hub, mechanism, "open sesame"))));
    }
    assert_eq!(stored(&hub.broker, "t", 0), lines(0..3));

    let sink = KafkaSink::new(alice(&hub, SaslMechanism::ScramSha256, "hunter2"));
    let shown = format!("{sink:?}") + &failure(&forward(&gateway, sink));
    assert_has(&shown, &["logging in as alice", "check the user name, the password"]);
    assert!(!shown.contains("hunter2"), "{shown}");
    assert_has(&hub.sink().check("out").unwrap_err().to_string(), &["requires a SASL login", "`sasl`"]);
    let open = Hub::new();
    let error = KafkaSink::new(alice(&open, SaslMechanism::ScramSha256, "hunter2")).check("out").unwrap_err();
    assert_has(&error.to_string(), &["does not use SASL", "remove"]);
}

/// The privileges are granted one by one, in the order in which the errors ask for them.
#[test]
fn missing_privileges_stop_the_pipeline_and_are_named() {
    let (hub, gateway, local) = (hub_with_logins(Sasl::scram()), broker_with(1), broker());
    let config = || alice(&hub, SaslMechanism::ScramSha256, "open sesame");
    let allow = |operation, resource| {
        hub.broker.acls().add([Acl::allow(Principal::user("alice"), operation, resource)]).unwrap()
    };
    let sink = || KafkaSink::new(config()).exactly_once();
    let source = || KafkaSource::new(config(), ["t"]);
    hub.broker.topic("t").create().unwrap();
    fill(&gateway, 0, 0..3);
    allow(Operation::Describe, Resource::topic("t").prefixed());

    assert_has(&KafkaSink::new(config()).check("out").unwrap_err().to_string(), &["allow this user Write"]);
    assert_has(&sink().check("out").unwrap_err().to_string(), &["transactional IDs", "headwater."]);
    assert_has(&failure(&forward(&gateway, sink())), &["headwater-offsets", "Read on"]);
    allow(Operation::Read, Resource::topic("headwater-offsets").prefixed());
    let pipeline = forward(&gateway, sink());
    until_retrying(&pipeline, "allow this user to create it");
    hub.broker.topic("headwater-offsets").create().unwrap();
    assert_has(&failure(&pipeline), &["transactional ID headwater.out.", "Write on the transactional IDs"]);
    allow(Operation::Write, Resource::transactional_id("headwater.").prefixed());
    assert_has(&failure(&forward(&gateway, sink())), &["group headwater.out.", "Read on the groups"]);
    allow(Operation::Read, Resource::group("headwater.").prefixed());
    assert_has(&failure(&forward(&gateway, sink())), &["topic t ", "allow this user Write"]);
    allow(Operation::Write, Resource::topic("t").prefixed());
    sink().check("out").unwrap();
    finish(&forward(&gateway, sink()));

    assert_has(&source().check("in").unwrap_err().to_string(), &["t-0", "Read on a source's topics"]);
    assert_has(&failure(&mirror(&local, source())), &["t-0", "Read on a source's topics"]);
    allow(Operation::Read, Resource::topic("t").prefixed());
    finish(&mirror(&local, source()));
    assert_eq!(stored(&local, "t", 0), lines(0..3));
}

#[cfg(feature = "tls")]
#[test]
fn tls_verifies_the_broker_and_pipelines_through_reauthentication() {
    use headwater::Tls;
    use headwater::connect::TlsConfig;

    let directory = tempfile::tempdir().unwrap();
    let [trusted, other] = ["trusted.pem", "other.pem"].map(|name| {
        let (signed, path) =
            (rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap(), directory.path().join(name));
        std::fs::write(&path, signed.cert.pem()).unwrap();
        std::fs::write(path.with_extension("key"), signed.signing_key.serialize_pem()).unwrap();
        path
    });
    let (hub, gateway) = (broker(), broker_with(1));
    hub.users().add("alice", "open sesame").unwrap();
    let sasl = Sasl::scram().and_plain().session_lifetime(std::time::Duration::from_secs(1));
    let tls = Tls::pem(&trusted, trusted.with_extension("key"), &trusted).unwrap();
    let hub = Hub { port: hub.port().tls(tls).sasl(sasl).listen("127.0.0.1:0").unwrap(), broker: hub };
    let config = || alice(&hub, SaslMechanism::Plain, "open sesame");

    assert_has(&KafkaSink::new(config()).check("out").unwrap_err().to_string(), &["requires TLS", "`tls`"]);
    assert_has(
        &failure(&forward(&gateway, KafkaSink::new(config().tls(TlsConfig::new().ca_file(other))))),
        &["certificate"],
    );
    // The login expires while the second response is awaited.
    hub.inject(Fault::delay(Api::Produce, std::time::Duration::from_millis(600)).times(2));
    send(&gateway, 0, (0..80).map(large));
    finish(&forward(&gateway, KafkaSink::new(config().tls(TlsConfig::new().ca_file(trusted)))));
    assert_same(&stored(&hub.broker, "t", 0), &large_lines(0..80));
}
