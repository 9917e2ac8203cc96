//! A user of a queue has the same permissions and quotas through a local handle, a listener, and a node that forwards.

use std::time::Duration;

use anyhow::{Context, Result};
use headwater::JobAction::{Cancel, LookUp, Redrive};
use headwater::Operation::{AlterConfigs, Create, Read, Write};
use headwater::{
    Acl, Broker, JobFilter, JobState, OnThrottle, Operation, Principal, Queue, Quota, QuotaEntity, Record, Resource,
    Start, TopicName,
};

use super::Site;
use super::queues::{builder, send, take};
use super::steering::job;
use crate::support::{TEST_TIMEOUT, wait_until};

anywhere! {
    dead_letters_need_read_on_their_topic,
    write_alone_creates_no_topic_and_raises_no_limit,
    quota_of_zero_refuses_a_user_and_spares_the_application,
    redrive_is_charged_on_the_node_of_the_queue,
    look_up_is_charged_on_the_node_of_the_user,
}

/// Returns a handle of the anonymous user. In a cluster, it is connected to another node than the application's.
pub(super) fn user(site: &Site) -> Result<Broker> {
    if site.is_kafka() {
        return Err(headwater::Error::Unsupported { what: "this test sets ACLs and quotas".into() }.into());
    }
    Ok(if site.is_remote() { site.connect() } else { site.server.as_principal(Principal::anonymous())? })
}

pub(super) fn allow(site: &Site, grants: &[(Operation, Resource<'static>)]) -> Result<()> {
    site.server.acls().add(grants.iter().map(|(may, on)| Acl::allow(Principal::anonymous(), *may, on.clone())))?;
    let acls = site.server.acls().list()?;
    wait_until("the ACLs", || site.nodes.iter().all(|(_, node)| node.acls().list().is_ok_and(|it| it == acls)));
    Ok(())
}

fn allow_work(site: &Site) -> Result<()> {
    let (jobs, dead) = (Resource::topic("jobs"), Resource::topic("jobs.dead"));
    allow(site, &[(Read, Resource::group("mailers")), (Read, jobs.clone()), (Write, jobs), (Write, dead)])
}

fn set_quota(site: &Site, entity: &QuotaEntity, quota: Quota) -> Result<()> {
    site.server.quotas().set(entity.clone(), quota)?;
    let quotas = site.server.quotas().list()?;
    wait_until("the quota", || site.nodes.iter().all(|(_, node)| node.quotas().list().is_ok_and(|it| it == quotas)));
    Ok(())
}

pub(super) fn kind<T>(result: headwater::Result<T>) -> &'static str {
    result.map_or_else(|error| error.kind(), |_| "ok")
}

/// Returns the application's handle of a queue whose jobs `a` and `b` are dead.
fn with_dead_letters(site: &Site, value: &[u8]) -> Result<Queue> {
    send(site, ["a", "b"].map(|id| Record::new(value).header("headwater.job.id", id).partition(0)))?;
    let queue = builder(&site.server).build()?;
    (0..2).try_for_each(|_| anyhow::Ok(take(&queue)?.reject()?))?;
    wait_until("the topic", || site.nodes.iter().all(|(_, node)| node.topic("jobs.dead").open().is_ok()));
    Ok(queue)
}

fn dead_letters_need_read_on_their_topic(site: &Site) -> Result<()> {
    let (user, _application) = (user(site)?, with_dead_letters(site, b"secret")?);
    allow_work(site)?;
    let queue = builder(&user).build()?;
    let kinds = || {
        let dead = kind(queue.peek(JobFilter::new(JobState::Dead)));
        let [found, redriven, cancelled] = [LookUp, Redrive, Cancel].map(|action| kind(queue.job("a", action)));
        [dead, found, redriven, cancelled, kind(queue.redrive(1))]
    };
    assert_eq!(kinds(), ["denied"; 5]);
    assert_eq!(queue.peek(JobFilter::new(JobState::Ready))?, []);
    // A handle that names a dead-letter topic of the user's own does not reveal the queue's other letters.
    allow(site, &[Read, Write, Create].map(|operation| (operation, Resource::topic("own"))))?;
    let own = builder(&user).dead_letter("own").build()?;
    assert!(!own.job("a", LookUp).is_ok_and(|job| job.is_some_and(|job| job.value.is_some())));
    assert!(!own.peek(JobFilter::new(JobState::Dead)).is_ok_and(|jobs| !jobs.is_empty()));
    assert!(!own.redrive(9).is_ok_and(|count| count > 0));
    drop(own);

    allow(site, &[(Read, Resource::topic("jobs.dead"))])?;
    assert_eq!(kinds(), ["ok"; 5]);
    assert_eq!(take(&queue)?.offset(), 1);
    Ok(())
}

fn write_alone_creates_no_topic_and_raises_no_limit(site: &Site) -> Result<()> {
    let user = user(site)?;
    let jobs = site.server.topic("jobs").max_message_bytes(2048).create()?;
    let application = site.server.queue("mailers").topic("jobs").build()?;
    allow_work(site)?;
    assert_eq!(
        [kind(builder(&user).build()), kind(site.server.topic("jobs.dead").open())],
        ["denied", "unknown_topic"]
    );

    let dead = site.server.topic("jobs.dead").max_message_bytes(2048).create()?;
    let queue = builder(&user).build()?;
    jobs.alter(|config| config.max_message_bytes = 1 << 20)?;
    jobs.producer()?.produce(Record::new(&[7; 50_000]))?;
    // The job is kept, whether or not the call reports that its letter is not written.
    drop(take(&queue)?.reject());
    wait_until("the refusal", || application.metrics().expect("known").dead_letters_refused > 0);
    assert_eq!(
        (dead.config().expect("known").max_message_bytes, application.metrics().expect("known").dead_waiting),
        (2048, 1)
    );
    allow(site, &[(AlterConfigs, Resource::topic("jobs.dead"))])?;
    wait_until("the dead letter", || {
        drop(queue.take(Duration::from_millis(10)));
        application.metrics().expect("known").dead_lettered == 1
    });
    assert!(dead.config().expect("known").max_message_bytes > 50_000);
    Ok(())
}

fn quota_of_zero_refuses_a_user_and_spares_the_application(site: &Site) -> Result<()> {
    let (user, application) = (user(site)?, with_dead_letters(site, b"job")?);
    send(site, [job("ready")])?;
    let queue = builder(&user).build()?;
    let (everyone, topic) = (QuotaEntity::Principal(None), QuotaEntity::Topic(Some(TopicName::new("jobs")?)));
    for entity in [everyone, topic] {
        set_quota(site, &entity, Quota { fetch_bytes: Some(0), ..Quota::default() })?;
        let peeked = queue.peek(JobFilter::new(JobState::Ready));
        assert_eq!([kind(queue.take(TEST_TIMEOUT)), kind(peeked), kind(queue.job("a", LookUp))], ["no_quota"; 3]);
        take(&application)?.release(Duration::ZERO)?;

        set_quota(site, &entity, Quota { produce_bytes: Some(0), ..Quota::default() })?;
        assert_eq!([kind(queue.redrive(1)), kind(queue.job("b", Redrive))], ["no_quota"; 2]);
        assert_eq!(application.redrive(1)?, 1);
        set_quota(site, &entity, Quota { requests: Some(1 << 30), ..Quota::default() })?;
    }
    Ok(())
}

/// The quota is so low that one job uses it up for hours.
fn redrive_is_charged_on_the_node_of_the_queue(site: &Site) -> Result<()> {
    let (user, _application) = (user(site)?, with_dead_letters(site, &[7; 50_000])?);
    let queue = builder(&user).build()?;
    let (topic, low) = (QuotaEntity::Topic(Some(TopicName::new("jobs")?)), Some(2));
    set_quota(site, &topic, Quota { produce_bytes: low, ..Quota::default() })?;
    let send = || {
        let producer = site.server.topic("jobs").open()?.producer_builder();
        producer.on_throttle(OnThrottle::Refuse).build()?.produce(Record::new(""))
    };
    queue.job("a", Redrive)?.context("the job is unknown")?;
    assert_eq!(kind(send()), "throttled");
    Ok(())
}

fn look_up_is_charged_on_the_node_of_the_user(site: &Site) -> Result<()> {
    let (user, _application) = (user(site)?, with_dead_letters(site, &[7; 50_000])?);
    let (queue, node) = (builder(&user).build()?, site.nodes.last().map_or(&site.server, |(_, node)| node));
    let can_read =
        || anyhow::Ok(node.topic("jobs").open()?.consumer(Start::Earliest).build()?.poll(Duration::ZERO)?.is_some());
    wait_until("the jobs", || can_read().is_ok_and(|can| can));
    let topic = QuotaEntity::Topic(Some(TopicName::new("jobs")?));
    set_quota(site, &topic, Quota { fetch_bytes: Some(2), ..Quota::default() })?;
    queue.job("a", LookUp)?.context("the job is unknown")?;
    assert!(!can_read()?);
    Ok(site.server.quotas().set(topic, Quota { fetch_bytes: Some(1 << 30), ..Quota::default() })?)
}
