//! Headwater is an embeddable event log: Kafka's topics, partitions and consumer groups as a library.
//!
//! It needs no server and no async runtime. A durable topic stores records in memory-mapped segment files, and by default
//! a send returns after fsync. A memory topic passes typed values between threads through a lock-free ring. Optional
//! [features](#features) add a listener for Kafka clients, a Raft cluster and a command-line tool.
//!
//! ```
//! use headwater::{Broker, Record, Start};
//! use std::time::Duration;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir().expect("a directory");
//! # let dir = dir.path();
//! let broker = Broker::open(dir)?;
//!
//! // A memory topic: every group receives every value.
//! let ticks = broker.memory_topic::<f64>("ticks").open_or_create()?;
//! let mut screen = ticks.consumer();
//! ticks.producer()?.send(101.5)?;
//! assert_eq!(screen.recv()?, 101.5);
//!
//! // A durable topic: partitioned records on disk.
//! let orders = broker.topic("orders").partitions(4).open_or_create()?;
//! let mut producer = orders.producer()?;
//! let line = format!("paid {:.2}", 19.9);
//! producer.produce(Record::new(&line).key(b"customer-9").header("trace", b"4bf9"))?;
//!
//! let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
//! while let Some(batch) = billing.poll(Duration::ZERO)? {
//!     for record in &batch {
//!         assert_eq!(record.value(), b"paid 19.90"); // borrowed from the log
//!     }
//!     batch.commit()?; // commit after processing: at least once
//! }
//! broker.close(Duration::from_secs(5))?;
//! # Ok(())
//! # }
//! ```
//!
//! # Tour
//!
//! - [The broker](#the-broker)
//! - [Memory topics](#memory-topics)
//! - [Durable topics](#durable-topics)
//! - [Producing](#producing)
//! - [Durability](#durability)
//! - [Consuming without a group](#consuming-without-a-group)
//! - [Consumer groups](#consumer-groups)
//! - [Reading from another process](#reading-from-another-process)
//! - [Work queues](#work-queues)
//! - [Idempotent and conditional sends](#idempotent-and-conditional-sends)
//! - [Pipelines](#pipelines)
//! - [Retention and compaction](#retention-and-compaction)
//! - [Async](#async)
//! - [Errors](#errors)
//! - [Shutdown and recovery](#shutdown-and-recovery)
//! - [Testing](#testing)
//! - [Features](#features), [platforms](#platforms) and [further reading](#further-reading)
//!
//! ## The broker
//!
//! [`Broker::open`] opens or creates a data directory. The directory stays locked while the broker, or any topic, producer
//! or consumer made from it, is alive. Clones of a `Broker` share one broker. Opening the directory a second time fails, in
//! the same process or another:
//!
//! ```
//! # use headwater::{Broker, Error};
//! # let dir = tempfile::tempdir().expect("a directory");
//! # let dir = dir.path();
//! let broker = Broker::open(dir)?;
//! assert!(matches!(Broker::open(dir), Err(Error::Locked { .. })));
//! drop(broker);
//! Broker::open(dir)?;
//! # Ok::<(), Error>(())
//! ```
//!
//! ## Memory topics
//!
//! If each value goes to one receiver, start with a [`channel`], which can become durable by changing one line.
//!
//! A [memory topic](memory) keeps the latest values of one type in a bounded ring. Every group receives every value, and
//! the members of a group divide them. A consumer without a group acts as a group of one.
//!
//! [`OnFull`] sets the backpressure policy: a send to a full ring blocks, fails, or drops the oldest value. A lossy group
//! applies no backpressure; it skips values and gets the count. A [memory queue](memory::Queue) has a single group, whose
//! members take ownership of the values.
//!
//! ```
//! # use headwater::{Broker, OnFull, memory::RecvError};
//! # fn main() -> headwater::Result<()> {
//! # let broker = Broker::in_memory()?;
//! let ticks = broker.memory_topic::<u32>("ticks").capacity(2).on_full(OnFull::Reject).create()?;
//! let mut workers = [ticks.group("workers").join(), ticks.group("workers").join()];
//! let mut screen = ticks.consumer_builder().lossy().join();
//!
//! let mut feed = ticks.producer()?;
//! feed.send_batch(&mut vec![1, 2])?;
//! assert_eq!(feed.send(3).unwrap_err().into_inner(), 3); // full: the workers have not read yet
//! assert_eq!((workers[0].recv()?, workers[1].recv()?), (1, 2));
//! feed.send(3)?; // the lossy consumer applies no backpressure
//! assert!(matches!(screen.recv(), Err(RecvError::Lagged(lagged)) if lagged.missed > 0));
//!
//! let jobs = broker.memory_queue::<Box<dyn Fn() -> u32 + Send>>("jobs").open_or_create()?;
//! jobs.producer()?.send(Box::new(|| 6 * 7))?;
//! assert_eq!(jobs.consumer().take()?(), 42);
//! # Ok(())
//! # }
//! ```
//!
//! ## Durable topics
//!
//! A durable topic has one or more partitions, and each partition is an ordered log. Records with the same key go to the
//! same partition. The topic's name and settings are validated when it is created, and are stored with it.
//! [`open_or_create`](TopicBuilder::open_or_create) keeps the stored settings,
//! [`create_or_alter`](TopicBuilder::create_or_alter) applies yours, and
//! [`open_or_create_strict`](TopicBuilder::open_or_create_strict) fails if they differ:
//!
//! ```
//! # use headwater::{Broker, Error};
//! # let broker = Broker::in_memory()?;
//! let orders = broker.topic("orders").partitions(4).segment_bytes(16 << 20).create()?;
//! assert_eq!(broker.topic("orders").open()?.id(), orders.id());
//! assert_eq!(broker.topic("orders").partitions(8).open_or_create()?.config().partitions, 4);
//! assert_eq!(broker.topic("orders").partitions(8).create_or_alter()?.config().partitions, 8);
//!
//! let error = broker.topic("invoices").segment_bytes(1000).create().unwrap_err();
//! assert_eq!(error.kind(), "invalid_config"); // the minimum is 64 KiB
//! assert!(matches!(broker.topic("orders").create(), Err(Error::TopicExists { .. })));
//! # Ok::<(), Error>(())
//! ```
//!
//! ## Producing
//!
//! [`produce`](Producer::produce) blocks until one record is acknowledged, and [`send_batch`](Producer::send_batch) does so
//! for many. [`produce_nowait`](Producer::produce_nowait) batches records for a few milliseconds. It returns a
//! [`SendFuture`] that you can block on, await or drop. A producer preserves its order across all methods.
//! [`send`](Producer::send) and [`send_nowait`](Producer::send_nowait) do the same, but if a record is rejected, their
//! error returns it:
//!
//! ```
//! # use headwater::{Broker, Record};
//! # fn main() -> headwater::Result<()> {
//! # let broker = Broker::in_memory()?;
//! let orders = broker.topic("orders").max_message_bytes(2048).open_or_create()?;
//! let mut producer = orders.producer()?;
//! assert_eq!(producer.produce(Record::new(b"a"))?.offset, 0);
//! assert_eq!(producer.send_batch(&[Record::new(b"b"), Record::new(b"c")])?[1].offset, 2);
//! let pending = producer.produce_nowait(Record::new(b"d"))?;
//! assert_eq!(pending.wait()?, 3);
//!
//! let large = vec![0; 4096];
//! let rejected = producer.send(Record::new(&large)).unwrap_err();
//! assert_eq!(rejected.error.kind(), "record_too_large");
//! assert_eq!(rejected.into_inner().value_bytes(), Some(&large[..]));
//! # Ok(())
//! # }
//! ```
//!
//! That error borrows your bytes, so `?` cannot turn it into a `Box<dyn Error>` or an `anyhow::Error`. In such functions,
//! use [`produce`](Producer::produce) and [`produce_nowait`](Producer::produce_nowait), which return a plain [`Error`]:
//!
//! ```
//! # use headwater::{Broker, Producer, Record};
//! fn store_lines(producer: &mut Producer, input: impl std::io::BufRead) -> anyhow::Result<()> {
//!     for line in input.lines() {
//!         producer.produce(Record::new(&line?))?;
//!     }
//!     Ok(())
//! }
//! # let lines = Broker::in_memory()?.topic("lines").create()?;
//! # store_lines(&mut lines.producer()?, &b"a\nb\n"[..])?;
//! # assert_eq!(lines.offsets(0)?, 0..2);
//! # Ok::<(), anyhow::Error>(())
//! ```
//!
//! ## Durability
//!
//! | Acks | A send succeeds when the record is | The record survives |
//! |---|---|---|
//! | [`Acks::Appended`] | in the page cache | a process crash |
//! | [`Acks::Synced`] (default) | fsynced | power loss |
//! | [`Acks::Replicated`] | fsynced on a quorum of a cluster | the loss of a minority of nodes |
//!
//! Concurrent sends share one fsync (group commit). With `Appended`, a background thread fsyncs within
//! [`flush_interval`](TopicBuilder::flush_interval). A broker outside a cluster rejects `Replicated`.
//!
//! ```
//! # use headwater::{Acks, Broker, Record};
//! # let ticks = Broker::in_memory()?.topic("ticks").open_or_create()?;
//! let mut producer = ticks.producer_builder().acks(Acks::Appended).build()?;
//! producer.produce(Record::new(b"101.5"))?;
//! assert_eq!(ticks.metrics()[0].log_end, 1);
//! # Ok::<(), headwater::Error>(())
//! ```
//!
//! ## Consuming without a group
//!
//! A consumer without a group starts where you tell it to and commits nothing. You can store its positions in your own
//! database, in the same transaction as your results. Then read with [`Visibility::Durable`], or a power loss can make
//! you [skip records](docs::consuming#exactly-once). A slow consumer of a durable topic does not block producers.
//!
//! ```
//! # use headwater::{Broker, Error, Record, Start};
//! # use std::time::Duration;
//! # let ticks = Broker::in_memory()?.topic("ticks").open_or_create()?;
//! # ticks.producer()?.send_batch(&[Record::new(b"101.5"), Record::new(b"101.7")])?;
//! let mut reader = ticks.consumer(Start::Offset(1)).build()?;
//! let (partition, position) = reader.positions().remove(0);
//! assert_eq!((position, reader.lag()), (1, 1));
//! assert_eq!(reader.poll(Duration::ZERO)?.expect("one record").len(), 1);
//!
//! reader.seek(&partition, 0)?;
//! assert_eq!(reader.poll(Duration::ZERO)?.expect("two records").len(), 2);
//! assert!(reader.poll(Duration::ZERO)?.is_none());
//! assert!(matches!(reader.seek(&partition, 9), Err(Error::OffsetOutOfRange { first: 0, end: 2, .. })));
//! # Ok::<(), Error>(())
//! ```
//!
//! ## Consumer groups
//!
//! The members of a group divide its partitions, and each partition has one owner at a time. There is no auto-commit. A
//! partition's next owner starts at the committed offset, so it receives uncommitted records again.
//!
//! ```
//! # use headwater::{Broker, Error, Record, Start};
//! # use std::time::Duration;
//! # let broker = Broker::in_memory()?;
//! # let orders = broker.topic("orders").open_or_create()?;
//! # orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b")])?;
//! let billing = || broker.consumer("billing", Start::Earliest).topics(["orders"]).max_poll_records(1).build();
//!
//! let mut first = billing()?;
//! first.poll(Duration::ZERO)?.expect("a").commit()?;
//! let _not_committed = first.poll(Duration::ZERO)?.expect("b");
//! let mut second = billing()?;
//! assert!(second.poll(Duration::ZERO)?.is_none()); // `first` owns the only partition
//! drop(first);
//!
//! let batch = second.poll(Duration::ZERO)?.expect("b, again");
//! assert_eq!(batch.iter().next().map(|record| record.offset()), Some(1));
//! # Ok::<(), Error>(())
//! ```
//!
//! A consumer moves past the records that it has polled, even if it drops the batch, and its next commit covers them. If
//! processing fails, [`rewind`](Batch::rewind) the batch to receive its records again:
//!
//! ```
//! # use headwater::{Batch, Broker, Error, Record, Start};
//! # use std::time::Duration;
//! # let broker = Broker::in_memory()?;
//! # broker.topic("orders").create()?.producer()?.produce(Record::new(b"a"))?;
//! # let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
//! # let mut attempts = 0;
//! # let mut write_invoices = |_: &Batch<'_>| { attempts += 1; if attempts < 3 { Err(()) } else { Ok(()) } };
//! while let Some(batch) = billing.poll(Duration::ZERO)? {
//!     match write_invoices(&batch) {
//!         Ok(()) => batch.commit()?,
//!         Err(_) => batch.rewind(), // a real service also backs off here
//!     }
//! }
//! # assert_eq!(attempts, 3);
//! # Ok::<(), Error>(())
//! ```
//!
//! Partitions are rebalanced when members join or leave. [`poll_event`](Consumer::poll_event) reports revoked partitions,
//! so that a member can finish and commit its work first. A member that stops polling is evicted, and its later commits
//! fail. [`Broker::group`] describes, resets and deletes groups. See [`docs::consuming`].
//!
//! ## Reading from another process
//!
//! One broker writes to a directory, and any number of processes on the host can read it through a [`Follower`], without a
//! socket. A follower takes no lock, never delays the broker, and works whether or not one is running. It cannot commit, so
//! store its [`Bookmark`] to continue later. [`docs::followers`] has the details.
//!
//! ```
//! # use headwater::{Broker, Error, Follower, Record, Start};
//! # use std::time::Duration;
//! # let dir = tempfile::tempdir().expect("a directory");
//! # let dir = dir.path();
//! # let broker = Broker::open(dir)?;
//! # broker.topic("orders").create()?.producer()?.produce(Record::new(b"paid"))?;
//! let mut orders = Follower::open(dir)?.consumer(Start::Earliest).topics(["orders"]).build()?;
//! if let Some(batch) = orders.poll(Duration::from_secs(1))? {
//!     for record in &batch {
//!         assert_eq!(record.value(), b"paid");
//!     }
//! }
//! # Ok::<(), Error>(())
//! ```
//!
//! ## Work queues
//!
//! A [`Queue`] reads a topic as jobs, which can have [`JobOptions`] and a typed [`Worker`]. Workers ack, retry or
//! reject each job individually, so a failing job does not block the others. Jobs that are rejected or run out of
//! deliveries go to a dead-letter topic. [`docs::queues`] has a complete service.
//!
//! ```
//! # use headwater::{Broker, Error, Record};
//! # use std::time::Duration;
//! # let broker = Broker::in_memory()?;
//! # let orders = broker.topic("orders").open_or_create()?;
//! # orders.producer()?.send_batch(&[Record::new(b"good"), Record::new(b"bad")])?;
//! let mailers = broker.queue("mailers").topic("orders").max_deliveries(5).dead_letter("orders.dead").build()?;
//! while let Some(job) = mailers.take(Duration::ZERO)? {
//!     if job.record().value() == b"good" { job.ack()? } else { job.reject()? }
//! }
//! assert_eq!(broker.topic("orders.dead").open()?.offsets(0)?, 0..1);
//!
//! let rejected = broker.queue("printers").topic("orders").max_deliveries(5).build();
//! assert!(matches!(rejected, Err(Error::InvalidConfig { .. }))); // `max_deliveries` needs a dead-letter topic
//! # Ok::<(), Error>(())
//! ```
//!
//! ## Idempotent and conditional sends
//!
//! An [`IdempotentProducer`] has a stable name, and you give each record an increasing sequence number. The log discards
//! duplicates, so it is safe to resend after a crash. Each source of numbers needs
//! [its own name](IdempotentProducer#copying-from-another-topic).
//! [`send_if_next_offset`](Producer::send_if_next_offset)
//! appends only if the log still ends at the offset that you expect.
//!
//! ```
//! # use headwater::{Broker, Error, Record};
//! # fn main() -> headwater::Result<()> {
//! # let broker = Broker::in_memory()?;
//! let orders = broker.topic("orders").open_or_create()?;
//! for _run in 0..2 {
//!     let mut import = orders.producer_builder().build_idempotent("import")?;
//!     for (line, text) in (1..).zip(["paid 19.90", "paid 4.50"]) {
//!         import.produce(line, Record::new(text))?;
//!     }
//! }
//! assert_eq!(orders.offsets(0)?, 0..2);
//!
//! let rejected = orders.producer()?.send_if_next_offset(0, 1, Record::new("based on stale state")).unwrap_err();
//! assert!(matches!(*rejected.error, Error::UnexpectedOffset { expected: 1, end: 2, .. }));
//! # Ok(())
//! # }
//! ```
//!
//! ## Pipelines
//!
//! A [pipeline](connect) moves data between topics and PostgreSQL, SQLite, Kafka, files, S3 or HTTP, on a thread of its
//! own. [`Broker::source`] starts one that writes to topics, and [`Broker::sink`] one that reads them.
//! [`docs::connectors`] has examples.
//!
//! ## Retention and compaction
//!
//! Records are kept for ever by default. [`Retention`] deletes them by size, by age, by count, or once all groups have
//! consumed them, and a [disk budget](BrokerBuilder::disk_budget) limits all topics together. A background thread deletes
//! whole segments, oldest first. [`CleanupPolicy::Compact`] keeps the last record of each key instead. You can change the
//! settings while a topic is in use.
//!
//! ```
//! # use headwater::{Broker, Error, Record, Retention};
//! # let broker = Broker::in_memory()?;
//! let orders = broker.topic("orders").retention(Retention::days(7)).create()?;
//! orders.alter(|config| config.retention.bytes = Some(10 << 30))?; // whichever limit comes first
//!
//! orders.producer()?.send_batch(&[Record::new(b"a").partition(0), Record::new(b"b").partition(0)])?;
//! assert_eq!(orders.delete_records_before(0, 1)?, 1); // manual deletion
//! broker.delete_topic("orders")?;
//! assert!(matches!(orders.offsets(0), Err(Error::TopicDeleted { .. })));
//! # Ok::<(), Error>(())
//! ```
//!
//! ## Async
//!
//! These calls have an async form, which works on any runtime. The futures are `Send`, and each method's documentation
//! says what cancelling it does. `examples/tokio_service.rs` is a service with graceful shutdown.
//!
//! ```
//! use headwater::{Broker, Record, Start};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> anyhow::Result<()> {
//! # let dir = tempfile::tempdir()?;
//! let broker = Broker::open_async(dir.path()).await?;
//! let orders = broker.topic("orders").open_or_create_async().await?;
//! let line = format!("paid {}", 19.90);
//! let sent = orders.producer()?.send_async(Record::new(&line)).await?;
//!
//! let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build_async().await?;
//! let batch = billing.poll_async().await?;
//! assert_eq!(batch.iter().next().map(|record| record.offset()), Some(sent.offset));
//! batch.commit_async().await?;
//! broker.close_async().await?;
//! # Ok(())
//! # }
//! ```
//!
//! | Type | Async calls |
//! |---|---|
//! | [`Broker`] | `open_async`, `try_topics_async`, `groups_async`, `delete_topic_async`, `housekeep_async`, `backup_async`, `close_async` |
//! | [`BrokerBuilder`], `NodeBuilder`, `ClusterClientBuilder` | `open_async` |
//! | [`TopicBuilder`] | `create_async`, `open_async`, `open_or_create_async`, `open_or_create_strict_async`, `create_or_alter_async` |
//! | [`Topic`] | `offsets_async`, `try_config_async`, `alter_async`, `delete_records_before_async`, `producer_names_async`, `delete_producer_name_async` |
//! | [`ConsumerBuilder`], [`FollowerConsumerBuilder`], [`QueueBuilder`]; [`ProducerBuilder`]; [`TypedTopic`] | `build_async`; `build_idempotent_async`; `consumer_async` |
//! | [`Producer`] | `send_async`, `send_batch_async`, `send_if_next_offset_async`, `send_batch_if_next_offset_async`, `flush_async`, `close_async`, [`SendFuture`] |
//! | [`TypedProducer`] | `send_async`, `send_keyed_async`, `send_batch_async`, `flush_async`, `close_async` |
//! | [`IdempotentProducer`] | `send_async`, `send_batch_async`, `last_sequence_async`, `stored_up_to_async` |
//! | [`Consumer`] | `poll_async`, `poll_event_async`, `commit_offsets_async`, `seek_to_async`, `oldest_unread_age_async`, `into_stream` (feature `stream`) |
//! | [`TypedConsumer`] | `poll_async`, `poll_event_async`, `into_stream` (feature `stream`) |
//! | [`FollowerConsumer`] | `poll_async`, `into_stream` (feature `stream`) |
//! | [`Batch`], [`TypedBatch`] | `commit_async` |
//! | [`Revoked`] | `commit_async`, `commit_positions_async` |
//! | [`Queue`] | `take_async`, `take_batch_async`, `ack_all_async`, `job_async`, `peek_async`, `set_paused_async`, `redrive_async`, `try_metrics_async`, `stream` (feature `stream`) |
//! | [`Worker`], [`WorkerHandle`], [`StopHandle`] | `run_async`, `stop_async`, `stopped` |
//! | [`Delivery`] | `ack_async`, `retry_async`, `retry_after_async`, `release_async`, `extend_async`, `reject_async` |
//! | [`GroupHandle`], and the handles for ACLs, quotas and users | Each call that reads or changes them, with the suffix `_async` |
//! | [`AtomicBatch`] | `send_async`, `Batch::commit_with_async`, `Delivery::ack_with_async` |
//! | [`channel`] | `open_async`, `send_async`, `recv_async`, `ack_async`, `closed`; a receiver is a `Stream` (feature `stream`) |
//! | [`memory::Producer`] | `send_async`, `send_batch_async`, `send_slice_async`, `reserve_async`, `closed` |
//! | [`memory::Consumer`] | `recv_async`, `recv_batch_async`, `poll_async`, `poll_recv` |
//! | [`memory::QueueConsumer`] | `take_async`, `take_batch_async`, `poll_take` |
//!
//! Async calls are fair to their executor. When a thread has spent about a millisecond on calls that were ready at once,
//! counting your work between them, its next call yields until the runtime has served its timers and sockets. A poll with a
//! no-op waker, as in `now_or_never`, never yields, and runs short blocking steps on the calling thread.
//!
//! Async calls read and write the page cache on the calling thread. They await fsyncs, quotas and other nodes, or leave
//! that to a pool of up to 512 threads, which start on demand and exit after 2 s without work.
//!
//! Creating a plain producer never blocks. Every other call that waits blocks its thread, so run it in your runtime's
//! `spawn_blocking`. That includes [`Consumer::for_each_key`], and dropping the last handle of a local broker that is not
//! closed. [`Producer::send_nowait`] blocks while the producer exceeds a quota, and for one fsync before the first append to a
//! partition.
//!
//! ## Errors
//!
//! Match on a variant of [`Error`] to handle a specific failure, or classify it with a method such as
//! [`is_retriable`](Error::is_retriable). [`kind`](Error::kind) returns a stable identifier for logs and metrics. The
//! message is meant for people, and its wording may change.
//!
//! ```
//! # use headwater::Broker;
//! # let broker = Broker::in_memory()?;
//! let error = broker.topic("ordres").open().unwrap_err();
//! assert_eq!((error.kind(), error.is_retriable()), ("unknown_topic", false));
//! # Ok::<(), headwater::Error>(())
//! ```
//!
//! | Failure | Error | Recovery |
//! |---|---|---|
//! | Full disk | [`Error::StorageFull`] | Sends succeed again once there is space. |
//! | Failed fsync | [`Error::Fenced`] | The partition rejects writes until it is reopened. |
//! | Corrupt data | [`Error::Damaged`] | Seek past it, or open the broker with [`OnCorruption::Skip`] to skip and count it. |
//!
//! ## Shutdown and recovery
//!
//! Dropping a broker loses no acknowledged record, but waits for its listeners (up to 1 s) and pipelines (up to 5 s) to stop.
//! [`Broker::close`] sends buffered records, fsyncs, and returns an error if that fails or exceeds its timeout. It also closes
//! the memory topics, whose remaining values stay readable. After reopening, [`Topic::recovery`] reports how each
//! partition was last shut down:
//!
//! ```
//! # use headwater::{Acks, Broker, Record, ShutdownKind, fs::Simulated};
//! # let machine = Simulated::new(1);
//! # let open = |machine: &Simulated| Broker::builder().fs(machine.clone()).data_dir("/data").open();
//! let broker = open(&machine)?;
//! let orders = broker.topic("orders").open_or_create()?;
//! orders.producer()?.produce(Record::new(b"synced"))?;
//!
//! let orders = open(&machine.crash(7))?.topic("orders").open()?; // simulated power loss
//! let report = orders.recovery().next().expect("one partition");
//! assert_eq!((report.ended, report.end_offset), (ShutdownKind::MachineDied, 1));
//! # Ok::<(), headwater::Error>(())
//! ```
//!
//! ## Testing
//!
//! [`Broker::in_memory`] creates a broker without a directory. [`time::Clock::manual`] is a clock that moves only when you
//! advance it. [`fs::Simulated`] is a file system that simulates power loss and disk faults, on demand or from a seed.
//!
//! # Features
//!
//! All features are additive, and none is enabled by default.
//!
//! | Feature | Adds | Main dependencies |
//! |---|---|---|
//! | `stream` | `futures_core::Stream` for consumers and queues, durable and in memory | `futures-core` |
//! | `compression` | Reading batches that Kafka clients compressed with gzip, snappy, lz4 or zstd | `flate2`, `snap`, `lz4_flex`, `ruzstd` |
//! | `json`, `postcard` | `codec::Json` and `codec::Postcard`, for [typed topics](TypedTopic) | `serde`, and `serde_json` or `postcard` |
//! | `metrics` | `Broker::record_metrics`, which reports to the application's `metrics` recorder | `metrics` |
//! | `tracing` | Diagnostic events and spans | `tracing` |
//! | `client` | `Broker::connect`, to a listener or Apache Kafka. Enables `compression` | Hashes for SCRAM |
//! | `network` | The Kafka listener (`Broker::listen`), Prometheus metrics (`Broker::serve_metrics`) and clusters (`ClusterConfig`). Enables `client` | `tokio`, `openraft` |
//! | `dashboard` | A web dashboard (`Broker::dashboard`). Enables `network` and `json` | `form_urlencoded` |
//! | `tls` | TLS for listeners and clusters (`Tls`). Enables `network` and `client-tls` | `tokio-rustls`, `ring` |
//! | `postgres`, `sqlite`, `kafka`, `http`, `files`, `parquet`, `s3` | One [connector](docs::connectors) each. `connectors` enables them all, and `tls` | `postgres-protocol`, `rusqlite`, `ureq`, `parquet`, `rusty-s3` |
//! | `client-tls` | TLS for `Broker::connect` and connectors, without tokio | `rustls`, `ring` |
//! | `cli` | The `headwater` command. Enables `dashboard`, `postgres`, `kafka`, `http` and `files` | `clap` and others that only the command uses |
//!
//! With `network`, the first listener or cluster node starts a tokio runtime on its own threads. Only TLS (for
//! `ring`) and `sqlite` need a C compiler.
//!
//! # Platforms
//!
//! Headwater needs Rust 1.95 or newer. It is tuned for 64-bit little-endian Linux, and has portable fallbacks for macOS and
//! Windows. The README says which tests have run where.
//!
//! # Further reading
//!
//! The [`docs`] module is the manual. Start with [producing and consuming](docs::consuming), the
//! [guarantees](docs::guarantees) and [operations](docs::operations). It also has the [performance figures](docs::performance),
//! the [architecture](docs::architecture), the [on-disk format](mod@docs::format) and a [glossary](docs::glossary).
// The library reaches files, clocks and sockets only through the abstractions that clippy.toml names. Tests, benches and
// examples may use `std` directly.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

// The layers, from the bottom up. A module imports only from those declared before it; tests/tidy.rs checks this.
//
// Some layers contain the parts that serve Kafka clients and cluster nodes even without the feature `network`, so that they
// need few feature gates. The build with that feature still reports code that is really dead.
#[macro_use]
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod common;
#[macro_use]
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod platform;
// Used by the CLI. Not a stable API.
#[cfg(feature = "files")]
#[doc(hidden)]
pub mod input;
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod batch;
pub(crate) mod ring;
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod storage;
pub mod memory;
pub(crate) mod alert;
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod log;
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod broker;
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod clients;
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod queue;
pub mod channel;
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod admin;
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod monitoring;
#[cfg(any(feature = "client", feature = "postgres", feature = "http"))]
pub(crate) mod outbound;
#[cfg(feature = "client")]
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod net;
#[cfg(feature = "client")]
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod wire;
#[cfg(feature = "client")]
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) mod worker_session;
#[cfg(feature = "network")]
pub(crate) mod kafka;
#[cfg(feature = "network")]
pub(crate) mod server;
#[cfg(feature = "network")]
pub(crate) mod cluster;
#[cfg(feature = "client")]
pub(crate) mod remote;
pub mod connect;
#[cfg(feature = "dashboard")]
pub(crate) mod dashboard;
pub mod docs;
#[cfg(test)]
mod tests;
// Entry points for the targets in fuzz/.
#[cfg(all(fuzzing, feature = "network"))]
#[doc(hidden)]
pub mod fuzzing;

pub use admin::groups::{GroupDescription, GroupHandle, GroupListing, GroupMember, GroupOffset};
pub use alert::{Alert, LagThreshold};
pub use batch::Headers;
pub use broker::auth::{
    Acl, Action, Authorizer, Operation, PatternType, Permission, Principal, Resource, ResourceKind, ResourcePattern,
};
pub use broker::backup::BackupReport;
pub use broker::group::state_machine::GroupState;
pub use broker::listener_stats::ClientSnapshot;
pub use broker::state_store::acls::Acls;
pub use broker::topic::maintenance::HousekeepingReport;
pub use broker::{Broker, BrokerBuilder};
pub use clients::consumer::owned_record::OwnedConsumerRecord;
pub use clients::consumer::{Batch, Consumer, ConsumerBuilder, ConsumerRecord, Event, Records, Revoked};
pub use clients::consumer::{FailedRecord, ForEachKey, ForEachKeyError, KeyedReport, StopHandle};
pub use clients::follower::{
    batch::{FollowerBatch, FollowerRecords},
    bookmark::Bookmark,
    builder::FollowerConsumerBuilder,
    consumer::FollowerConsumer,
    handle::Follower,
};
pub use clients::inspect;
#[cfg(feature = "stream")]
pub use clients::{
    consumer::stream::{ConsumerStream, StreamCommitter},
    follower::stream::FollowerStream,
    typed::stream::{OwnedTypedRecord, TypedStream, TypedStreamError},
};
pub use common::config::{
    Acks, Assignor, CleanupPolicy, MemoryRetention, OnCorruption, OnFull, OnThrottle, Retention, SlotLayout, Start,
    TimestampType, TopicCompression, TopicConfig, Visibility, WaitStrategy,
};
pub use common::error::{Corruption, Error, Result};
pub use common::metrics::{ListenerMetrics, PartitionMetrics};
pub use log::isolation::IsolationLevel;
#[cfg(feature = "tls")]
pub use net::security::tls::{ClientAuth, Tls};
#[cfg(feature = "stream")]
pub use queue::stream::QueueStream;
#[cfg(all(feature = "client", feature = "client-tls"))]
pub use remote::builder::TlsSettings;

// Used by the CLI. Not a stable API.
#[cfg(any(feature = "http", feature = "files"))]
#[doc(hidden)]
pub use common::json_record;

pub use common::{codec, config};

// Used by the CLI. Not a stable API.
#[cfg(feature = "kafka")]
#[doc(hidden)]
pub use remote::client;

// Used by the CLI. Not a stable API.
#[cfg(feature = "dashboard")]
#[doc(hidden)]
pub use dashboard::search::Search;

pub use broker::auth::quota::{Quota, QuotaEntity};
pub use broker::partition::producer_state::state::SEQUENCE_HEADER;
pub use broker::state_store::quotas::Quotas;
pub use broker::topic::builder::TopicBuilder;
pub use broker::topic::handle::Topic;
pub use clients::producer::atomic::{AtomicBatch, AtomicBatchError};
pub use clients::producer::{
    IdempotentProducer, KeyPartitioner, Partitioner, Producer, ProducerBuilder, RecordMetadata, SendBatchError,
    SendFuture, SendOutcome,
};
pub use clients::typed::{
    DecodeError, TypedBatch, TypedConsumer, TypedConsumerRecord, TypedEvent, TypedProducer, TypedRecord, TypedRecords,
    TypedTopic,
};
pub use platform::{fs, time};
pub use queue::worker::job::JobResult;
pub use queue::{
    Backoff, Delivery, Job, JobAction, JobError, JobFilter, JobInfo, JobKey, JobOptions, JobOutcome, JobState, Queue,
    QueueBuilder, QueueMetrics, Worker, WorkerHandle,
};

// Used by tests/cluster to run simulated nodes. Not a stable API.
#[cfg(feature = "network")]
#[doc(hidden)]
pub use cluster::simulation;

pub use common::record::{DeliveryError, Header, OwnedRecord, Record, RecordView, SendError};
pub use common::types::{InvalidName, LeaderEpoch, Offset, PartitionId, Timestamp, TopicId, TopicName, TopicPartition};
pub use monitoring::cluster::{ClusterHealth, ClusterSnapshot, MemberSnapshot, ShardSnapshot};
pub use monitoring::{
    DiskSnapshot, GroupPartition, GroupSnapshot, ListenerSnapshot, MemoryTopicSnapshot, MetricsSnapshot,
    NotReadyReason, PartitionSnapshot, QueueSnapshot, TopicSnapshot,
};
pub use storage::recovery::{RecoveryReport, ShutdownKind, TornTail};
pub use storage::truncation::QuarantinedTail;

#[cfg(feature = "network")]
pub use {
    cluster::{
        ClusterBackup, ClusterConfig, ClusterHandle, ClusterStatus, MemberStatus, NodeBuilder, RecoveryPlan,
        ShardRecovery, ShardStatus,
    },
    kafka::fault,
    net::security::sasl::Sasl,
    server::{Listener, ListenerBuilder, MetricsListener},
};

#[cfg(feature = "client")]
pub use {
    net::security::sasl::SaslMechanism,
    net::security::users::{User, Users},
    remote::builder::ClusterClientBuilder,
};

// Former names, which keep working.
#[cfg(feature = "network")]
#[doc(hidden)]
pub use self::{
    ClusterClientBuilder as VisitorBuilder, ClusterConfig as Cluster, Listener as Port, ListenerBuilder as PortBuilder,
    MetricsListener as MetricsPort,
};
#[doc(hidden)]
pub use self::{
    Corruption as Damage, DeliveryError as TicketError, HousekeepingReport as Housekept, LagThreshold as GroupLimit,
    ListenerMetrics as PortMetrics, ListenerSnapshot as PortSnapshot, MemoryRetention as Keep,
    MetricsSnapshot as Snapshot, NotReadyReason as Unready, OnCorruption as OnDamage, PatternType as NameMatch,
    SendFuture as Ticket, SendOutcome as Stored, ShutdownKind as Ended, SlotLayout as Layout, StopHandle as Stop,
};
