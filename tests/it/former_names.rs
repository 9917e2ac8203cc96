//! The names of the first release still work, and mean the same as their replacements.

use std::any::TypeId;
use std::time::Duration;

use headwater as hw;
use headwater::{Acl, Broker, Operation, Principal, Record, Resource, ResourcePattern, Start};

macro_rules! assert_same_types {
    ($($former:ty = $current:ty),* $(,)?) => {
        $(assert_eq!(TypeId::of::<$former>(), TypeId::of::<$current>(), stringify!($former));)*
    };
}

#[test]
fn former_type_names_are_aliases() {
    assert_same_types!(
        hw::Snapshot = hw::MetricsSnapshot,
        hw::Housekept = hw::HousekeepingReport,
        hw::Unready = hw::NotReadyReason,
        hw::Ended = hw::ShutdownKind,
        hw::Stored = hw::SendOutcome,
        hw::Ticket = hw::SendFuture,
        hw::TicketError = hw::DeliveryError,
        hw::Keep = hw::MemoryRetention,
        hw::Layout = hw::SlotLayout,
        hw::Stop = hw::StopHandle,
        hw::Damage = hw::Corruption,
        hw::OnDamage = hw::OnCorruption,
        hw::PortMetrics = hw::ListenerMetrics,
        hw::PortSnapshot = hw::ListenerSnapshot,
        hw::GroupLimit = hw::LagThreshold,
        hw::NameMatch = hw::PatternType,
        hw::config::Keep = hw::MemoryRetention,
        hw::config::Layout = hw::SlotLayout,
        hw::config::OnDamage = hw::OnCorruption,
        hw::inspect::Seen<'static> = hw::inspect::Item<'static>,
        hw::memory::Refused = hw::memory::SendErrorKind,
    );
    #[cfg(feature = "network")]
    assert_same_types!(
        hw::Cluster = hw::ClusterConfig,
        hw::VisitorBuilder = hw::ClusterClientBuilder,
        hw::Port = hw::Listener,
        hw::PortBuilder = hw::ListenerBuilder,
        hw::MetricsPort = hw::MetricsListener,
        hw::fault::Scripted = hw::fault::InjectedFault,
    );
}

#[test]
fn variants_can_be_imported_through_a_former_name() {
    use headwater::OnDamage::Skip;
    assert!(matches!(hw::OnCorruption::Skip, Skip));
}

#[test]
fn former_methods_forward_to_their_replacements() -> hw::Result<()> {
    let broker = Broker::builder().in_memory().on_damage(hw::OnDamage::Skip).open()?;
    broker.topic("orders").create()?.producer()?.send(Record::new("a"))?;
    assert!(broker.unready()?.is_empty());

    let builder = broker.consumer("billing", Start::Earliest).topics_like("ord*").instance("one");
    let mut consumer = builder.poll_timeout(Duration::from_secs(60)).build()?;
    assert_eq!(consumer.poll(Duration::from_secs(30))?.map(|batch| batch.len()), Some(1));
    assert_eq!(consumer.unopened().count(), 0);

    let queue = broker.queue("mailers").topic("orders").ack_acks(hw::Acks::Appended).build()?;
    assert_eq!(queue.take(Duration::from_secs(30))?.map(|job| job.deliveries()), Some(1));

    let error = broker.topic("missing").open().expect_err("the topic does not exist");
    assert!(!error.is_damaged() && !error.is_fenced());

    let host = [127, 0, 0, 1].into();
    let acl = |principal| Acl::allow(principal, Operation::Read, Resource::topic("orders"));
    assert_eq!(acl(Principal::everybody()).only_from(host), acl(Principal::wildcard()).from_host(host));
    assert!(ResourcePattern::from(Resource::topic("orders")).fits(&Resource::topic("orders")));
    Ok(())
}
