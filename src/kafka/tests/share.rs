//! Tests of share groups without sockets: deliveries, sessions, members, admin calls, and sharing with in-process
//! workers. Expected error codes come from Kafka's `SharePartition`, `SharePartitionManager`, `KafkaApis` and
//! `GroupMetadataManager`.

use std::time::Duration;

use super::transactions::Loader;
use crate::batch::compression::packed::pack;
use crate::batch::{BatchBuilder, BatchView, Compression};
use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::{Quota, QuotaEntity};
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::config::{CleanupPolicy, Start, TopicConfig};
use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::handlers::consumer_group::consumer_group_heartbeat;
use crate::kafka::handlers::group_admin::{delete_groups, list_groups};
use crate::kafka::handlers::share_fetch::{share_acknowledge, share_fetch};
use crate::kafka::handlers::share_group::{self, share_group_describe, share_group_heartbeat};
use crate::kafka::handlers::share_offsets::{
    alter_share_group_offsets, delete_share_group_offsets, describe_share_group_offsets,
};
use crate::kafka::share::service::ShareService;
use crate::kafka::share::testing::*;
use crate::log::writer::EncodedBatch;
use crate::platform::fs::Simulated;
use crate::platform::time::Clock;
use crate::queue::builder::metrics;
use crate::queue::job_info::{JobFilter, JobState};
use crate::queue::job_options::JobOptions;
use crate::wire::protocol::error_code::*;
use crate::wire::protocol::messages::group_admin::{DeleteGroupsRequest, ListGroupsRequest};
use crate::wire::protocol::messages::groups::ConsumerGroupHeartbeatRequest;
use crate::wire::protocol::messages::share_fetch::*;
use crate::wire::protocol::messages::share_group_admin::{DescribedGroup, ShareGroupDescribeRequest};
use crate::wire::protocol::messages::share_groups::*;

/// A broker with the topic `t`, whose share group `g` starts at the earliest record.
struct Setup {
    fs: Simulated,
    clock: Clock,
    broker: Broker,
}

impl Setup {
    fn new() -> Self {
        let this = Self::open(Simulated::new(1));
        this.broker.topic("t").create().expect("a topic");
        this.configure(&[]);
        this
    }

    fn open(fs: Simulated) -> Self {
        let clock = Clock::manual(Timestamp(1_000_000));
        let builder = Broker::builder().fs(fs.clone()).clock(clock.clone()).data_dir("/data").min_free_bytes(0);
        let builder = builder.offsets_retention(Duration::from_secs(7 * 24 * 3600));
        Self { fs, clock, broker: builder.open().expect("a broker") }
    }

    fn configure(&self, settings: &[(&str, &str)]) {
        let settings = [&[("share.auto.offset.reset", "earliest")], settings].concat();
        self.broker.set_group_config("g", &settings);
    }

    /// Appends one batch of `count` records to a partition.
    fn send_to(&self, partition: u32, count: usize) {
        let records = vec![Record::new("job").partition(partition); count];
        self.broker
            .topic("t")
            .open()
            .expect("a topic")
            .producer()
            .expect("a producer")
            .send_batch(&records)
            .expect("sent");
    }

    fn send(&self, count: usize) {
        self.send_to(0, count);
    }

    fn join(&self, id: &'static str) -> Member {
        let topic = self.broker.topic("t").open().expect("a topic").id().0.to_be_bytes();
        let member = Member { session: RequestContext::for_test(&self.broker), id, topic, epoch: 0 };
        assert_eq!(member.heartbeat(heartbeat_of(id, 0)).error_code, 0);
        member
    }

    fn session(&self) -> RequestContext {
        RequestContext::for_test(&self.broker)
    }

    /// Returns the start offset and lag of each partition.
    fn offsets(&self) -> Vec<(i64, i64)> {
        let response = run(describe_share_group_offsets(&self.session(), offsets_request(), 1)).expect("a response");
        assert_eq!(response.groups[0].error_code, 0);
        response.groups[0].topics.iter().flat_map(|it| &it.partitions).map(|it| (it.start_offset, it.lag)).collect()
    }

    fn alter(&self, partition: i32, start: i64) -> AlterShareGroupOffsetsResponse<'static> {
        run(alter_share_group_offsets(&self.session(), alter_request(partition, start), 0)).expect("a response")
    }

    fn delete_offsets(&self) -> DeleteShareGroupOffsetsResponse<'static> {
        let topics = vec![DeleteShareGroupOffsetsRequestTopic { topic_name: "t".into(), ..Default::default() }];
        let request = DeleteShareGroupOffsetsRequest { group_id: "g".into(), topics, ..Default::default() };
        run(delete_share_group_offsets(&self.session(), request, 0)).expect("a response")
    }

    fn describe(&self) -> DescribedGroup<'static> {
        let request = ShareGroupDescribeRequest { group_ids: vec!["g".into()], ..Default::default() };
        run(share_group_describe(&self.session(), request, 1)).expect("a response").groups.remove(0)
    }
}

/// A share consumer. Dropping it closes its connection.
struct Member {
    session: RequestContext,
    id: &'static str,
    topic: [u8; 16],
    /// The epoch of the share session's next request.
    epoch: i32,
}

impl Member {
    fn heartbeat(&self, request: ShareGroupHeartbeatRequest<'_>) -> ShareGroupHeartbeatResponse<'static> {
        run(share_group_heartbeat(&self.session, request, 1)).expect("a response")
    }

    fn fetch_with(&mut self, change: impl FnOnce(&mut ShareFetchRequest<'_>)) -> ShareFetchResponse<'static> {
        let mut request = fetch_of(self.id, self.epoch, self.topic, &[0], &[]);
        change(&mut request);
        let response = run(share_fetch(&self.session, request, 2)).expect("a response");
        self.epoch += i32::from(response.error_code == 0);
        response
    }

    fn fetch(&mut self) -> Vec<Range> {
        let response = self.fetch_with(|request| request.max_wait_ms = 500);
        assert_eq!((response.error_code, response.responses[0].partitions[0].error_code), (0, 0));
        ranges(&response)
    }

    fn acknowledge_at(&self, share_session_epoch: i32, acks: &[Ack<'_>]) -> ShareAcknowledgeResponse<'static> {
        let partitions = vec![AcknowledgePartition { acknowledgement_batches: batches(acks), ..Default::default() }];
        let request = ShareAcknowledgeRequest {
            group_id: Some("g".into()),
            member_id: Some(self.id.into()),
            share_session_epoch,
            is_renew_ack: acks.iter().any(|ack| ack.2 == [RENEW]),
            topics: vec![AcknowledgeTopic { topic_id: self.topic, partitions, ..Default::default() }],
            ..Default::default()
        };
        run(share_acknowledge(&self.session, request, 2)).expect("a response")
    }

    /// Returns the error code of the partition.
    fn acknowledge(&mut self, acks: &[Ack<'_>]) -> i16 {
        self.epoch += 1;
        self.acknowledge_at(self.epoch - 1, acks).responses[0].partitions[0].error_code
    }

    /// Closes the share session with `acks`, and leaves the group.
    fn close(self, acks: &[Ack<'_>]) {
        assert_eq!(self.acknowledge_at(-1, acks).responses[0].partitions[0].error_code, 0);
        assert_eq!(self.heartbeat(heartbeat_of(self.id, -1)).error_code, 0);
    }
}

#[test]
fn only_released_records_come_back() {
    let setup = Setup::new();
    setup.send(5);
    let (mut a, mut b) = (setup.join("a"), setup.join("b"));
    let response = a.fetch_with(|_| ());
    assert_eq!((ranges(&response), response.acquisition_lock_timeout_ms), (vec![(0, 4, 1)], 30_000));
    let bytes = response.responses[0].partitions[0].records.to_vec();
    assert_eq!(BatchView::parse(&bytes).unwrap().records().count(), 5);
    assert_eq!(b.fetch(), []);
    assert_eq!(a.acknowledge(&[(0, 4, &[ACCEPT, RELEASE, REJECT, 0, RELEASE])]), 0);
    assert_eq!(b.fetch(), [(1, 1, 2), (4, 4, 2)]);
    assert_eq!(setup.offsets(), [(1, 2)]);
    let counts = metrics(&setup.broker)[0].1;
    assert_eq!((counts.delivered, counts.acked, counts.archived, counts.in_flight), (7, 1, 2, 2));
}

#[test]
fn new_group_starts_at_the_latest_record_but_added_partition_at_its_first() {
    let setup = Setup::new();
    setup.broker.set_group_config("g", &[("share.auto.offset.reset", "latest")]);
    setup.send(3);
    let mut a = setup.join("a");
    assert_eq!(a.fetch(), []);
    setup.send(1);
    assert_eq!(a.fetch(), [(3, 3, 1)]);
    setup.broker.topic("t").open().unwrap().alter(|config| config.partitions = 2).unwrap();
    setup.send_to(1, 2);
    let assignment = a.heartbeat(heartbeat_of("a", 2)).assignment.unwrap();
    assert_eq!(assignment.topic_partitions[0].partitions, [0, 1]);
    assert_eq!(ranges(&a.fetch_with(|request| request.topics[0].partitions[0].partition_index = 1)), [(0, 1, 1)]);
}

#[test]
fn reset_by_duration_skips_older_records() {
    let setup = Setup::new();
    setup.broker.set_group_config("g", &[("share.auto.offset.reset", "by_duration:PT1M")]);
    setup.send(2);
    setup.clock.advance(Duration::from_secs(61));
    setup.send(1);
    assert_eq!(setup.join("a").fetch(), [(2, 2, 1)]);
}

#[test]
fn lock_times_out_unless_it_is_renewed() {
    let setup = Setup::new();
    setup.send(2);
    let (mut a, mut b) = (setup.join("a"), setup.join("b"));
    assert_eq!(a.fetch(), [(0, 1, 1)]);
    setup.clock.advance(Duration::from_secs(29));
    assert_eq!((b.fetch(), a.acknowledge(&[(1, 1, &[RENEW])])), (vec![], 0));
    setup.clock.advance(Duration::from_secs(1));
    assert_eq!(b.fetch(), [(0, 0, 2)]);
    assert_eq!(a.acknowledge(&[(0, 1, &[ACCEPT])]), INVALID_RECORD_STATE);
    setup.configure(&[("share.renew.acknowledge.enable", "false")]);
    assert_eq!(a.acknowledge(&[(1, 1, &[RENEW])]), INVALID_RECORD_STATE);
    assert_eq!(a.acknowledge(&[(1, 1, &[ACCEPT])]), 0, "the failed acknowledgements changed nothing");
}

#[test]
fn failing_records_are_isolated_and_then_dead() {
    let setup = Setup::new();
    setup.configure(&[("share.delivery.count.limit", "5")]);
    setup.send(4);
    let mut a = setup.join("a");
    let mut deliveries = Vec::new();
    while let [(first, last, count)] = a.fetch()[..] {
        deliveries.push((first, last, count));
        assert_eq!(a.acknowledge(&[(first, last, &[RELEASE])]), 0);
    }
    assert_eq!(deliveries[..6], [(0, 3, 1), (0, 3, 2), (0, 3, 3), (0, 1, 4), (0, 0, 5), (1, 1, 5)]);
    assert_eq!(deliveries.last(), Some(&(3, 3, 5)));
    // The start offset passes the dead jobs with the next round of copying.
    setup.clock.advance(Duration::from_secs(1));
    assert_eq!(a.fetch(), []);
    assert_eq!((setup.offsets(), metrics(&setup.broker)[0].1.archived), (vec![(4, 0)], 4));
}

#[test]
fn released_record_backs_off_where_kafka_would_archive_it() {
    let setup = Setup::new();
    setup.send(1);
    let mut a = setup.join("a");
    for delivery in 1..=25 {
        let mut fetch = || ranges(&a.fetch_with(|request| request.max_wait_ms = 0));
        if delivery > 5 {
            assert_eq!((fetch(), setup.offsets()[0].1), (vec![], 1), "before delivery {delivery}");
            setup.clock.advance(Duration::from_secs(1 << (delivery - 2)).min(Duration::from_secs(3600)));
        }
        assert_eq!(fetch(), [(0, 0, delivery)]);
        assert_eq!(a.acknowledge(&[(0, 0, &[RELEASE])]), 0);
        // This keeps the member in its group.
        a.heartbeat(heartbeat_of("a", 0));
    }
    assert_eq!((setup.offsets(), metrics(&setup.broker)[0].1.archived), (vec![(1, 0)], 1));
}

#[test]
fn dead_job_without_a_letter_outlasts_its_record_and_a_power_cut() {
    let setup = Setup::new();
    setup.configure(&[("share.delivery.count.limit", "2")]);
    let topic = setup.broker.topic("t").open().unwrap();
    let id = JobOptions::new().id("welcome-7");
    topic.producer().unwrap().send_batch(&[Record::new("rejected").job(&id), Record::new("released")]).unwrap();
    let mut a = setup.join("a");
    assert_eq!((a.fetch(), a.acknowledge(&[(0, 1, &[REJECT, RELEASE])])), (vec![(0, 1, 1)], 0));
    assert_eq!(a.fetch(), [(1, 1, 2)]);
    a.close(&[(1, 1, &[RELEASE])]);
    assert_eq!((setup.offsets(), metrics(&setup.broker).len()), (vec![(2, 0)], 0));
    topic.delete_records_before(0, 2).unwrap();

    let setup = Setup::open(setup.fs.crash(0));
    setup.broker.topic("t").open().unwrap().producer().unwrap().produce(Record::new("corrected").job(&id)).unwrap();
    let mut a = setup.join("a");
    assert_eq!((a.fetch(), a.acknowledge(&[(2, 2, &[ACCEPT])])), (vec![(2, 2, 1)], 0));
    let queue = setup.broker.queue("g").topic("t").build().unwrap();
    let dead = queue.peek(JobFilter::new(JobState::Dead)).unwrap();
    assert_eq!(Vec::from_iter(dead.iter().map(|job| job.value.as_deref().unwrap())), [b"rejected", b"released"]);
    assert_eq!((queue.metrics().expect("known").unfinished(), queue.metrics().expect("known").oldest_age), (0, None));
    assert_eq!((queue.redrive(9).unwrap(), a.fetch()), (1, vec![(1, 1, 1)]), "the corrected job has the other's ID");
}

#[test]
fn rejected_job_outlasts_a_deletion_of_its_record_right_after_the_reject() {
    let setup = Setup::new();
    let mut a = setup.join("a");
    // The first round of copying starts the interval until the next.
    for offset in 0..2 {
        setup.send(1);
        assert_eq!((a.fetch(), a.acknowledge(&[(offset, offset, &[REJECT])])), (vec![(offset, offset, 1)], 0));
        setup.broker.topic("t").open().unwrap().delete_records_before(0, offset as u64 + 1).unwrap();
    }
    a.close(&[]);
    let queue = setup.broker.queue("g").topic("t").build().unwrap();
    assert_eq!(queue.redrive(9).unwrap(), 2);
}

#[test]
fn empty_id_from_a_kafka_producer_makes_a_dead_letter() {
    let setup = Setup::new();
    let mut batch = BatchBuilder::new();
    (0..2).for_each(|_| _ = batch.push(&Record::new("job").header("headwater.job.id", ""), Timestamp(1)).unwrap());
    let batch = EncodedBatch { bytes: batch.seal(), count: 2, max_timestamp: Timestamp(1) };
    setup.broker.topic("t").open().unwrap().partition(0).unwrap().append(batch).unwrap();
    let queue = setup.broker.queue("g").topic("t").dead_letter("dead").build().unwrap();
    assert!(queue.take(Duration::ZERO).unwrap().is_none());
    assert_eq!((queue.metrics().expect("known").dead_lettered, queue.metrics().expect("known").duplicates), (2, 0));
    assert_eq!((queue.redrive_as_new(1).unwrap(), queue.redrive(1).unwrap()), (1, 1));
}

#[test]
fn fetch_keeps_to_its_limits() {
    let setup = Setup::new();
    setup.configure(&[("share.partition.max.record.locks", "600")]);
    [300, 10, 10, 10, 10, 10, 400].into_iter().for_each(|count| setup.send(count));
    let mut a = setup.join("a");
    assert_eq!(ranges(&a.fetch_with(|it| it.max_records = 1)), [(0, 299, 1)], "a whole batch");
    assert_eq!(ranges(&a.fetch_with(|it| (it.max_records, it.share_acquire_mode) = (3, 1))), [(300, 302, 1)]);
    assert_eq!(ranges(&a.fetch_with(|it| it.max_bytes = 1)), [(303, 309, 1)], "the first batch, whatever its size");
    assert_eq!(ranges(&a.fetch_with(|it| (it.max_records, it.batch_size) = (30, 15))), [(310, 329, 1), (330, 339, 1)]);
    assert_eq!(ranges(&a.fetch_with(|it| it.max_records = 0)), []);
    assert_eq!((a.fetch(), a.fetch()), (vec![(340, 599, 1)], vec![]), "the limit on locks");
    assert_eq!((a.acknowledge(&[(0, 9, &[ACCEPT])]), a.fetch()), (0, vec![(600, 609, 1)]));
}

#[test]
fn invalid_acknowledgements_are_refused() {
    let setup = Setup::new();
    setup.send(4);
    let (mut a, mut b) = (setup.join("a"), setup.join("b"));
    assert_eq!((a.fetch(), b.fetch()), (vec![(0, 3, 1)], vec![]));
    let cases: [(&[Ack<'_>], i16); 9] = [
        (&[(1, 0, &[ACCEPT])], INVALID_REQUEST),
        (&[(2, 3, &[ACCEPT]), (0, 1, &[ACCEPT])], INVALID_REQUEST),
        (&[(0, 0, &[])], INVALID_REQUEST),
        (&[(0, 2, &[ACCEPT, ACCEPT])], INVALID_REQUEST),
        (&[(-1, i64::MAX, &[ACCEPT, ACCEPT])], INVALID_REQUEST),
        (&[(0, 0, &[5])], INVALID_REQUEST),
        (&[(0, 1, &[ACCEPT, RENEW])], INVALID_REQUEST),
        (&[(0, i64::MAX, &[ACCEPT])], INVALID_REQUEST),
        (&[(0, 1, &[ACCEPT]), (1, 2, &[REJECT])], INVALID_RECORD_STATE),
    ];
    for (acks, code) in cases {
        assert_eq!(a.acknowledge(acks), code, "{acks:?}");
    }
    assert_eq!(b.acknowledge(&[(0, 0, &[ACCEPT])]), INVALID_RECORD_STATE);
    assert_eq!(a.acknowledge(&[(0, 0, &[ACCEPT]), (2, 2, &[ACCEPT])]), 0);
    assert_eq!(a.acknowledge(&[(0, 0, &[ACCEPT])]), 0, "it is before the start offset");
    assert_eq!(a.acknowledge(&[(2, 2, &[ACCEPT])]), INVALID_RECORD_STATE);
}

#[test]
fn session_checks_epochs_and_partitions() {
    let setup = Setup::new();
    let mut a = setup.join("a");
    assert_eq!(a.fetch_with(|it| it.share_session_epoch = 1).error_code, SHARE_SESSION_NOT_FOUND);
    assert_eq!(a.acknowledge_at(-1, &[]).error_code, SHARE_SESSION_NOT_FOUND);
    assert_eq!(a.acknowledge_at(0, &[]).error_code, INVALID_SHARE_SESSION_EPOCH);
    let acks = batches(&[(0, 0, &[ACCEPT])]);
    assert_eq!(
        a.fetch_with(|it| it.topics[0].partitions[0].acknowledgement_batches = acks).error_code,
        INVALID_REQUEST
    );
    assert_eq!(a.fetch_with(|it| it.group_id = None).error_code, INVALID_REQUEST);
    assert_eq!(a.fetch_with(|it| it.member_id = Some("m".repeat(37).into())).error_code, INVALID_REQUEST);
    assert_eq!(a.fetch_with(|it| it.is_renew_ack = true).error_code, INVALID_REQUEST);
    assert_eq!(a.fetch(), []);
    assert_eq!(a.fetch_with(|it| it.share_session_epoch = 2).error_code, INVALID_SHARE_SESSION_EPOCH);
    setup.send(1);
    assert_eq!(ranges(&a.fetch_with(|it| it.topics.clear())), [(0, 0, 1)], "the session has the partition");
    setup.send(1);
    let forgotten = vec![ForgottenTopic { topic_id: a.topic, partitions: vec![0], ..Default::default() }];
    assert_eq!(ranges(&a.fetch_with(|it| it.forgotten_topics_data = forgotten)), []);
    let code = |response: ShareFetchResponse<'_>| response.responses[0].partitions[0].error_code;
    assert_eq!(code(a.fetch_with(|it| it.topics[0].partitions[0].partition_index = 1)), UNKNOWN_TOPIC_OR_PARTITION);
    setup.broker.delete_topic("t").unwrap();
    assert_eq!(code(a.fetch_with(|_| ())), UNKNOWN_TOPIC_ID);
}

#[test]
fn end_of_session_or_connection_releases_records() {
    let setup = Setup::new();
    setup.send(3);
    let (mut a, mut b, mut c) = (setup.join("a"), setup.join("b"), setup.join("c"));
    assert_eq!(a.fetch(), [(0, 2, 1)]);
    a.close(&[(0, 0, &[ACCEPT])]);
    assert_eq!((b.fetch(), c.fetch()), (vec![(1, 2, 2)], vec![]));
    drop(b);
    ShareService::of(&setup.broker).tick(false);
    assert_eq!(c.fetch(), [(1, 2, 3)]);
    let consumer = || setup.broker.consumer("g", Start::Earliest).topics(["t"]).build().map(drop);
    assert_eq!(consumer().unwrap_err().kind(), "inconsistent_group");
    c.close(&[]);
    assert_eq!(metrics(&setup.broker).len(), 0, "the queue closes with its last session");
}

#[test]
fn acknowledgements_and_delivery_counts_survive_a_restart() {
    let setup = Setup::new();
    setup.send(4);
    let mut a = setup.join("a");
    assert_eq!((a.fetch(), a.acknowledge(&[(0, 0, &[ACCEPT]), (2, 2, &[REJECT])])), (vec![(0, 3, 1)], 0));
    let fs = setup.fs.clone();
    drop((a, setup));
    let setup = Setup::open(fs);
    assert_eq!(share_group::listed(&setup.session()).unwrap(), [("g".into(), "Empty")]);
    assert_eq!(setup.offsets(), [(1, 2)]);
    let returning = run(share_group_heartbeat(&setup.session(), heartbeat_of("a", 2), 1)).unwrap();
    assert_eq!(returning.error_code, UNKNOWN_MEMBER_ID);
    assert_eq!(setup.join("a").fetch(), [(1, 1, 2), (3, 3, 2)]);
}

#[test]
fn last_delivery_that_a_restart_interrupts_is_repeated() {
    let setup = Setup::new();
    setup.configure(&[("share.delivery.count.limit", "2")]);
    setup.send(1);
    let mut a = setup.join("a");
    assert_eq!((a.fetch(), a.acknowledge(&[(0, 0, &[RELEASE])]), a.fetch()), (vec![(0, 0, 1)], 0, vec![(0, 0, 2)]));
    let fs = setup.fs.clone();
    drop((a, setup));
    assert_eq!(Setup::open(fs).join("a").fetch(), [(0, 0, 3)]);
}

#[test]
fn closing_the_broker_uses_up_no_delivery() {
    let setup = Setup::new();
    setup.send(1);
    let mut a = setup.join("a");
    assert_eq!(a.fetch(), [(0, 0, 1)]);
    setup.broker.close(Duration::MAX).unwrap();
    drop(a);
    assert_eq!(Setup::open(setup.fs).join("a").fetch(), [(0, 0, 1)]);
}

#[test]
fn deleted_group_forgets_its_jobs_after_its_offsets_have_expired() {
    let setup = Setup::new();
    setup.send(2);
    let mut a = setup.join("a");
    assert_eq!(a.fetch(), [(0, 1, 1)]);
    a.close(&[(0, 1, &[ACCEPT])]);
    setup.clock.advance(Duration::from_secs(30 * 24 * 3600));
    setup.broker.housekeep().unwrap();
    assert_eq!((setup.offsets(), share_group::delete(&setup.session(), "g")), (vec![], Ok(())));
    assert_eq!(setup.join("a").fetch(), [(0, 1, 1)]);
}

#[test]
fn refused_dead_letter_fails_a_reject_but_no_accept() {
    let setup = Setup::new();
    let queue = setup.broker.queue("g").topic("t").max_deliveries(1).dead_letter("dead").build().unwrap();
    // A compacted topic refuses records without a key.
    setup.broker.topic("dead").open().unwrap().alter(|config| config.cleanup_policy = CleanupPolicy::Compact).unwrap();
    setup.send(3);
    let mut a = setup.join("a");
    assert_eq!((a.fetch(), a.acknowledge(&[(0, 1, &[ACCEPT, RELEASE])])), (vec![(0, 2, 1)], 0));
    assert_ne!(a.acknowledge(&[(2, 2, &[REJECT])]), 0);
    assert_eq!((queue.metrics().expect("known").dead_waiting, queue.metrics().expect("known").archived), (2, 0));
}

#[test]
fn deleted_records_are_skipped_and_counted() {
    let setup = Setup::new();
    setup.send(6);
    let mut a = setup.join("a");
    assert_eq!((a.fetch(), a.acknowledge(&[(1, 5, &[RELEASE])])), (vec![(0, 5, 1)], 0));
    setup.broker.topic("t").open().unwrap().delete_records_before(0, 4).unwrap();
    assert_eq!((a.fetch(), a.acknowledge(&[(0, 0, &[ACCEPT])])), (vec![(4, 5, 2)], 0));
    assert_eq!(metrics(&setup.broker)[0].1.skipped, 3);
}

#[test]
fn aborted_transactions_are_skipped_by_default() {
    let setup = Setup::new();
    let (session, mut a) = (setup.session(), setup.join("a"));
    let mut loader = Loader::begin(&session);
    loader.load(&session, &["aborted"], false);
    loader.load(&session, &["committed"], true);
    assert_eq!(a.fetch(), [(2, 2, 1)]);
}

#[test]
fn isolation_level_decides_on_aborted_and_open_transactions() {
    let setup = Setup::new();
    setup.configure(&[("share.isolation.level", "read_uncommitted")]);
    let (session, mut a) = (setup.session(), setup.join("a"));
    let mut loader = Loader::begin(&session);
    loader.load(&session, &["aborted"], false);
    loader.load(&session, &["committed", "too"], true);
    assert_eq!((loader.add(&session), loader.send(&session, &["open"])), (0, 0));
    assert_eq!(a.fetch(), [(0, 0, 1), (2, 3, 1), (5, 5, 1)], "everything but the markers");
    assert_eq!(a.acknowledge(&[(0, 0, &[RELEASE]), (2, 3, &[ACCEPT, RELEASE]), (5, 5, &[RELEASE])]), 0);
    setup.configure(&[("share.isolation.level", "read_committed")]);
    assert_eq!((a.fetch(), a.acknowledge(&[(3, 3, &[ACCEPT])])), (vec![(3, 3, 2)], 0));
    assert_eq!((loader.end(&session, true), a.fetch()), (0, vec![(5, 5, 2)]));
    assert_eq!((a.acknowledge(&[(5, 5, &[ACCEPT])]), setup.offsets()[0].1), (0, 0));
}

#[test]
fn worker_gets_no_aborted_record_that_a_member_has_released() {
    let setup = Setup::new();
    setup.configure(&[("share.isolation.level", "read_uncommitted")]);
    let (session, mut a) = (setup.session(), setup.join("a"));
    Loader::begin(&session).load(&session, &["aborted"], false);
    setup.send(1);
    assert_eq!((a.fetch(), a.acknowledge(&[(0, 0, &[RELEASE])])), (vec![(0, 0, 1), (2, 2, 1)], 0));
    let queue = setup.broker.queue("g").topic("t").build().unwrap();
    let offsets: Vec<_> = queue.take_batch(9, Duration::ZERO).unwrap().iter().map(|job| job.offset()).collect();
    assert_eq!(offsets, [2]);
}

#[test]
fn compressed_batch_is_sent_as_it_is_stored() {
    let setup = Setup::new();
    let topic = setup.broker.topic("t").open().unwrap();
    let mut plain = BatchBuilder::new();
    (0..50).for_each(|_| _ = plain.push(&Record::new(&[7; 100]), Timestamp(1)).unwrap());
    let bytes = &mut pack(&plain.take(), Compression::Lz4);
    topic.partition(0).unwrap().append(EncodedBatch { bytes, count: 50, max_timestamp: Timestamp(1) }).unwrap();
    let response = setup.join("a").fetch_with(|_| ());
    let bytes = response.responses[0].partitions[0].records.to_vec();
    let batch = BatchView::parse(&bytes).unwrap();
    batch.verify().unwrap();
    assert_eq!((ranges(&response), batch.header().compression()), (vec![(0, 49, 1)], Compression::Lz4));
}

#[test]
fn offsets_that_compaction_removed_are_not_acquired() {
    let setup = Setup::open(Simulated::new(1));
    setup.configure(&[]);
    let config = TopicConfig {
        segment_bytes: 64 << 10,
        max_message_bytes: 16_000,
        cleanup_policy: CleanupPolicy::Compact,
        min_dirty_percent: 0,
        ..TopicConfig::default()
    };
    let topic = setup.broker.topic("t").config(config).create().unwrap();
    for key in 0..100 {
        let key = key.to_string();
        topic.producer().unwrap().send_batch(&["old", &key].map(|key| Record::new(&[7; 1000]).key(key))).unwrap();
    }
    topic.partition(0).unwrap().log().sync_to(200).unwrap();
    assert!(setup.broker.housekeep().unwrap().records_compacted > 2);
    let mut a = setup.join("a");
    let acquired = a.fetch();
    assert_eq!(acquired[..2], [(1, 1, 1), (3, 3, 1)]);
    let acks: Vec<Ack<'_>> = acquired.iter().map(|range| (range.0, range.1, &[ACCEPT][..])).collect();
    assert_eq!((a.acknowledge(&acks), setup.offsets()), (0, vec![(200, 0)]));
}

#[test]
fn workers_join_and_leave_a_share_group_and_their_settings_rule() {
    let setup = Setup::new();
    setup.send(2);
    let mut a = setup.join("a");
    assert_eq!(a.fetch(), [(0, 1, 1)]);
    let queue = setup.broker.queue("g").topic("t").max_deliveries(2).dead_letter("dead").build().unwrap();
    assert!(queue.take(Duration::ZERO).unwrap().is_none(), "the member keeps its locks");
    assert_eq!(a.acknowledge(&[(0, 1, &[REJECT, RELEASE])]), 0);
    let job = queue.take(Duration::ZERO).unwrap().unwrap();
    assert_eq!((job.offset(), job.delivery_count(), a.fetch()), (1, 2, vec![]));
    assert_eq!(a.acknowledge(&[(1, 1, &[ACCEPT])]), INVALID_RECORD_STATE);
    job.ack().unwrap();
    drop(queue);
    setup.send(1);
    for delivery in [1, 2] {
        assert_eq!((a.fetch(), a.acknowledge(&[(2, 2, &[RELEASE])])), (vec![(2, 2, delivery)], 0));
    }
    assert_eq!((a.fetch(), setup.broker.topic("dead").open().unwrap().offsets(0).unwrap()), (vec![], 0..2));
    setup.broker.queue("g").topic("t").build().expect("later workers may have other settings");
}

#[test]
fn settings_of_workers_survive_a_power_failure() {
    let setup = Setup::new();
    setup.broker.set_group_config("g", &[("share.auto.offset.reset", "latest")]);
    setup.send(2);
    let queue = setup.broker.queue("g").topic("t").max_deliveries(1).dead_letter("dead").build().unwrap();
    let fs = setup.fs.crash(0);
    drop((queue, setup));
    let setup = Setup::open(fs);
    let mut a = setup.join("a");
    assert_eq!((a.fetch(), a.acknowledge(&[(0, 1, &[REJECT, RELEASE])])), (vec![(0, 1, 1)], 0));
    assert_eq!(setup.broker.topic("dead").open().unwrap().offsets(0).unwrap(), 0..2);
}

#[test]
fn member_joins_the_queue_of_workers() {
    let setup = Setup::new();
    setup.broker.set_group_config("g", &[("share.auto.offset.reset", "latest")]);
    setup.send(2);
    let queue = setup.broker.queue("g").topic("t").visibility_timeout(Duration::from_secs(3600)).build().unwrap();
    let job = queue.take(Duration::ZERO).unwrap().unwrap();
    let mut a = setup.join("a");
    for delivery in 1..=7 {
        assert_eq!((a.fetch(), a.acknowledge(&[(1, 1, &[RELEASE])])), (vec![(1, 1, delivery)], 0), "no limit applies");
        // The backoff, from the fifth delivery on.
        setup.clock.advance(Duration::from_secs(if delivery < 5 { 0 } else { 1 << (delivery - 1) }));
        a.heartbeat(heartbeat_of("a", 0));
    }
    job.ack().unwrap();
    a.close(&[]);
    assert_eq!(setup.alter(0, 0).error_code, NON_EMPTY_GROUP);
    drop(queue);
    assert_eq!(setup.join("a").fetch(), [(1, 1, 8)], "the workers' settings still apply");
}

#[test]
fn heartbeats_keep_members_and_their_assignments() {
    let setup = Setup::new();
    let beat = |request| run(share_group_heartbeat(&setup.session(), request, 1)).unwrap();
    assert_eq!(beat(heartbeat_of("a", 1)).error_code, GROUP_ID_NOT_FOUND);
    for invalid in [
        heartbeat_of("", 0),
        heartbeat_of("a", -2),
        ShareGroupHeartbeatRequest { group_id: " ".into(), ..heartbeat_of("a", 0) },
        ShareGroupHeartbeatRequest { rack_id: Some("".into()), ..heartbeat_of("a", 0) },
        ShareGroupHeartbeatRequest { subscribed_topic_names: None, ..heartbeat_of("a", 0) },
    ] {
        assert_eq!(beat(invalid).error_code, INVALID_REQUEST);
    }
    let joined = beat(heartbeat_of("a", 0));
    assert_eq!((joined.member_epoch, joined.assignment.unwrap().topic_partitions.len()), (2, 1));
    assert!(beat(heartbeat_of("a", 2)).assignment.is_none());
    let changed =
        beat(ShareGroupHeartbeatRequest { subscribed_topic_names: Some(vec!["u".into()]), ..heartbeat_of("a", 2) });
    assert_eq!((changed.member_epoch, changed.assignment.unwrap().topic_partitions.len()), (3, 0));
    assert!(beat(heartbeat_of("a", 2)).assignment.is_some(), "the last response was lost");
    assert_eq!(beat(heartbeat_of("a", 4)).error_code, FENCED_MEMBER_EPOCH);
    setup.broker.topic("u").partitions(2).create().unwrap();
    assert_eq!(beat(heartbeat_of("a", 3)).assignment.unwrap().topic_partitions[0].partitions, [0, 1]);
    let group = setup.describe();
    assert_eq!((&*group.group_state, &*group.members[0].assignment.topic_partitions[0].topic_name), ("Stable", "u"));
    setup.clock.advance(Duration::from_secs(45));
    assert_eq!((&*setup.describe().group_state, beat(heartbeat_of("a", 4)).error_code), ("Empty", UNKNOWN_MEMBER_ID));
    let ids: Vec<_> = (0..=200).map(|id| id.to_string()).collect();
    let codes: Vec<_> = ids
        .iter()
        .map(|id| run(share_group_heartbeat(&setup.session(), heartbeat_of(id, 0), 1)).unwrap().error_code)
        .collect();
    assert_eq!(codes[199..], [0, GROUP_MAX_SIZE_REACHED]);
}

#[test]
fn consumer_group_cannot_be_used_as_a_share_group() {
    let setup = Setup::new();
    setup.send(1);
    setup.broker.group("g").reset(Start::Earliest, ["t"]).unwrap();
    let topic = setup.broker.topic("t").open().unwrap().id().0.to_be_bytes();
    let mut a = Member { session: setup.session(), id: "a", topic, epoch: 0 };
    assert_eq!(a.heartbeat(heartbeat_of("a", 0)).error_code, GROUP_ID_NOT_FOUND);
    assert_eq!(a.fetch_with(|_| ()).responses[0].partitions[0].error_code, UNKNOWN_TOPIC_OR_PARTITION);
    let codes = [setup.describe().error_code, setup.alter(0, 1).error_code, setup.delete_offsets().error_code];
    assert_eq!((codes, setup.offsets()), ([GROUP_ID_NOT_FOUND; 3], vec![]));
}

#[test]
fn share_group_is_listed_and_keeps_consumers_out_until_it_is_deleted() {
    let setup = Setup::new();
    let (session, mut a) = (setup.session(), setup.join("a"));
    assert_eq!(a.fetch(), []);
    a.close(&[]);
    let listed = run(list_groups(&session, ListGroupsRequest::default(), 5)).unwrap().groups;
    let listed: Vec<_> =
        listed.iter().map(|it| [&*it.group_id, &*it.group_type, &*it.protocol_type, &*it.group_state]).collect();
    assert_eq!(listed, [["g", "share", "share", "Empty"]]);
    let consume = |member_epoch| {
        let request = ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: "c".into(),
            member_epoch,
            rebalance_timeout_ms: 1000,
            subscribed_topic_names: Some(vec!["t".into()]),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        run(consumer_group_heartbeat(&session, request, 1)).unwrap().error_code
    };
    assert_eq!(consume(0), GROUP_ID_NOT_FOUND);
    let deletion = DeleteGroupsRequest { groups_names: vec!["g".into()], ..Default::default() };
    assert_eq!((run(delete_groups(&session, deletion, 2)).unwrap().results[0].error_code, consume(0)), (0, 0));
    let share = || run(share_group_heartbeat(&session, heartbeat_of("a", 0), 1)).unwrap().error_code;
    assert_eq!((share(), consume(-1), share()), (GROUP_ID_NOT_FOUND, 0, GROUP_ID_NOT_FOUND));
}

#[test]
fn offsets_of_an_empty_group_can_be_changed_and_deleted() {
    let setup = Setup::new();
    setup.send(5);
    assert_eq!(setup.delete_offsets().error_code, GROUP_ID_NOT_FOUND);
    assert_eq!(setup.alter(1, 0).responses[0].partitions[0].error_code, UNKNOWN_TOPIC_OR_PARTITION);
    assert_eq!((setup.alter(0, 2).error_code, setup.offsets()), (0, vec![(2, 3)]));
    let mut a = setup.join("a");
    assert_eq!(a.fetch(), [(2, 4, 1)]);
    assert_eq!([setup.alter(0, 0).error_code, setup.delete_offsets().error_code], [NON_EMPTY_GROUP; 2]);
    assert_eq!(share_group::delete(&setup.session(), "g"), Err(NON_EMPTY_GROUP));
    a.close(&[(3, 3, &[ACCEPT])]);
    assert_eq!((setup.alter(0, 1).error_code, setup.offsets()), (0, vec![(1, 4)]));
    let mut a = setup.join("a");
    assert_eq!(a.fetch(), [(1, 4, 1)]);
    // The member leaves while its session still holds records.
    assert_eq!(a.heartbeat(heartbeat_of("a", -1)).error_code, 0);
    assert_eq!((setup.delete_offsets().responses[0].error_code, setup.offsets()), (0, vec![]));
    assert_eq!(setup.delete_offsets().responses[0].error_code, UNKNOWN_TOPIC_OR_PARTITION);
    let mut a = setup.join("a");
    assert_eq!(a.fetch(), [(0, 4, 1)]);
    a.close(&[(0, 4, &[ACCEPT])]);
    assert_eq!(share_group::delete(&setup.session(), "g"), Ok(()));
    assert_eq!((setup.describe().error_code, setup.join("a").fetch()), (GROUP_ID_NOT_FOUND, vec![(0, 4, 1)]));
}

#[test]
fn throttled_member_acknowledges_but_acquires_nothing() {
    let setup = Setup::new();
    setup.broker.quotas().set(QuotaEntity::Topic(None), Quota { fetch_bytes: Some(100), ..Quota::default() }).unwrap();
    setup.send(30);
    let mut a = setup.join("a");
    assert_eq!(a.fetch(), [(0, 29, 1)]);
    assert!(!a.session.pause().is_zero());
    let acks = batches(&[(0, 29, &[RELEASE])]);
    let response = a.fetch_with(|it| it.topics[0].partitions[0].acknowledgement_batches = acks);
    assert_eq!((response.responses[0].partitions[0].acknowledge_error_code, ranges(&response)), (0, vec![]));
    setup.clock.advance(a.session.pause());
    assert_eq!(a.fetch(), [(0, 29, 2)]);
}

#[test]
fn denied_client_is_refused_by_every_api() {
    let setup = Setup::new();
    setup.send(1);
    let mut a = setup.join("a");
    assert_eq!(a.fetch(), [(0, 0, 1)]);
    let everything = [Resource::group("g"), Resource::topic("t")];
    setup.broker.acls().add(everything.map(|it| Acl::allow(Principal::anonymous(), Operation::All, it))).unwrap();
    let deny =
        |resource| setup.broker.acls().add([Acl::deny(Principal::anonymous(), Operation::All, resource)]).unwrap();
    deny(Resource::topic("t"));
    let codes = [
        a.heartbeat(heartbeat_of("a", 0)).error_code,
        a.fetch_with(|_| ()).responses[0].partitions[0].error_code,
        a.acknowledge(&[(0, 0, &[ACCEPT])]),
        setup.describe().error_code,
    ];
    assert_eq!((codes, setup.offsets()), ([TOPIC_AUTHORIZATION_FAILED; 4], vec![]));
    assert_eq!(a.heartbeat(heartbeat_of("a", -1)).error_code, 0);
    let codes =
        [setup.alter(0, 1).responses[0].partitions[0].error_code, setup.delete_offsets().responses[0].error_code];
    assert_eq!(codes, [TOPIC_AUTHORIZATION_FAILED; 2]);
    deny(Resource::group("g"));
    let codes = [
        a.heartbeat(heartbeat_of("a", 0)).error_code,
        a.fetch_with(|_| ()).error_code,
        a.acknowledge_at(a.epoch, &[]).error_code,
        setup.describe().error_code,
        run(describe_share_group_offsets(&a.session, offsets_request(), 1)).unwrap().groups[0].error_code,
        setup.alter(0, 1).error_code,
        setup.delete_offsets().error_code,
    ];
    assert_eq!(codes, [GROUP_AUTHORIZATION_FAILED; 7]);
}
