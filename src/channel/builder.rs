//! Opening a durable channel.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::channel::disk_space::DiskSpace;
use crate::channel::durable::{DurableReceiver, DurableSender};
use crate::channel::receiver::{self, Receiver};
use crate::channel::sender::{self, Sender};
use crate::channel::sink::{Sink, SinkSettings};
use crate::channel::size_limit::{MAX_BYTES_MIN, SizeLimit, check_topic, segment_bytes};
use crate::channel::source::Source;
use crate::channel::tail::registry;
use crate::channel::tail::sender::TailSender;
use crate::channel::tail::store::{Limits, Tail};
use crate::channel::transport::ByteSender;
use crate::common::codec::{Bytes, Codec};
use crate::common::config::{Acks, OnFull, Retention};
use crate::common::error::{Error, Result};
use crate::queue::builder::IN_FLIGHT_MAX;
use crate::queue::{Queue, QueueBuilder};
use crate::ring::stop::StopHandle;

/// The interval at which an opening checks for a stop. It always gets that long, so a healthy broker is opened after a stop too.
const STOP_CHECK: Duration = Duration::from_secs(1);

impl Broker {
    /// Returns a builder for the durable [channel](crate::channel) `name`, which is the topic and the queue of that name.
    pub fn channel<T>(&self, name: &str, codec: impl Codec<T> + 'static) -> ChannelBuilder<T> {
        let mut queue = self.queue(name).topic(name);
        queue.is_channel = true;
        ChannelBuilder {
            broker: self.clone(),
            name: name.into(),
            codec: Arc::new(codec),
            acks: None,
            memory: None,
            on_full: None,
            max_bytes: None,
            unsynced_acks_max: None,
            stop: None,
            queue,
        }
    }
}

/// A builder that opens a durable channel, or one half of it. Each half keeps its broker running.
///
/// A missing topic is created with one partition and [`Retention::UNTIL_CONSUMED`]. Apache Kafka lacks that setting,
/// so there it keeps all values. An existing topic keeps its settings.
#[must_use = "a builder does nothing until it opens the channel"]
pub struct ChannelBuilder<T> {
    broker: Broker,
    name: String,
    codec: Arc<dyn Codec<T>>,
    acks: Option<Acks>,
    memory: Option<Limits>,
    on_full: Option<OnFull>,
    max_bytes: Option<u64>,
    unsynced_acks_max: Option<usize>,
    stop: Option<StopHandle>,
    queue: QueueBuilder,
}

impl<T> ChannelBuilder<T> {
    /// Sets how durable a value or an ack must be before its call returns. Default: [`Acks::Synced`], or
    /// [`Acks::Appended`] with [`memory_first`](Self::memory_first).
    ///
    /// With [`Acks::Appended`], no send, receive or ack waits for an fsync. Values and acks survive a killed process. A power cut can
    /// lose the latest values and repeat some, but never makes the channel skip one that is sent afterwards.
    pub fn acks(mut self, acks: Acks) -> Self {
        self.acks = Some(acks);
        self.queue = self.queue.ack_durability(acks);
        self
    }

    /// Lets an ack return before it is durable, so that a loop that acks each value does not wait for an fsync each time. Sends
    /// stay as durable as [`acks`](Self::acks) says.
    ///
    /// A crash then loses no value, but can repeat up to `max_repeats` that the receivers of this builder had acked. An ack waits
    /// while more would be at risk, and so 0 changes nothing. On a remote broker, an ack can fail with the error of an earlier
    /// one, and the values of both then come again. With [`Acks::Appended`], this only spares an ack the round trip to such a broker.
    ///
    /// ```
    /// # let broker = headwater::Broker::in_memory()?;
    /// let (sender, receiver) = broker.channel("logs", headwater::codec::Utf8).background_acks(1000).open()?;
    /// sender.send("started".to_owned())?;
    /// assert_eq!(receiver.recv()?.ack()?, "started");
    /// # anyhow::Ok(())
    /// ```
    pub fn background_acks(mut self, max_repeats: usize) -> Self {
        self.unsynced_acks_max = (max_repeats > 0).then_some(max_repeats);
        self
    }

    /// Makes the channel full once its backlog takes this many bytes, at least 2 MiB. By default, it is never full.
    ///
    /// The backlog reaches from the oldest value without an ack to the newest, with up to 100 bytes of headers for each. The
    /// last value, or a segment's worth of a batch, can exceed the limit. Acked values count while another consumer group has yet to read them, because retention
    /// keeps them for it; [`Alert::QueueProblem`](crate::Alert::QueueProblem) names a group that fills the channel so.
    ///
    /// Only the senders from this builder wait, and only a standalone broker in this process
    /// supports a limit. The topic must have and keep [`Retention::UNTIL_CONSUMED`]. Its segments shrink to an eighth of the
    /// limit, the disk or its budget, but not below 2 MiB.
    pub fn max_bytes(mut self, bytes: u64) -> Self {
        self.max_bytes = Some(bytes);
        self
    }

    /// Sets what a send does while the channel is [full](Self::max_bytes). Default: [`OnFull::Block`].
    ///
    /// With [`OnFull::Reject`], it fails with [`SendError::Full`](super::SendError::Full). With [`OnFull::DropOldest`], it deletes the
    /// oldest values until a sixteenth of the limit is free, also for other consumer groups, and
    /// [`Backlog::dropped`](super::Backlog::dropped) counts them. A value that a receiver holds is not dropped. It can still be
    /// acked, and after a failure it comes again unless a later send drops it. A restart drops it. The send that drops values waits
    /// for an fsync. That policy needs `max_bytes`.
    ///
    /// The policy also applies when the disk or its budget is full, and `DropOldest` then drops a whole segment at a time. Only in these
    /// cases does such a send fail with [`SendError::Rejected`](super::SendError::Rejected):
    /// - the channel has neither this setting nor a limit;
    /// - dropping all its values would not make room, or an I/O error has stopped the topic. With
    ///   [`memory_first`](Self::memory_first), the policy then applies to the values in memory, and those on disk stay.
    ///
    /// ```
    /// # let broker = headwater::Broker::in_memory()?;
    /// let channel = broker.channel("readings", headwater::codec::Utf8).max_bytes(2 << 20);
    /// let (sender, receiver) = channel.on_full(headwater::OnFull::DropOldest).open()?;
    /// for minute in 0..60 {
    ///     sender.send(format!("{minute:<50000}"))?;
    /// }
    /// let dropped = receiver.backlog()?.dropped;
    /// assert!(dropped > 0);
    /// assert_eq!(receiver.recv()?.ack()?.trim_end(), dropped.to_string());
    /// # anyhow::Ok(())
    /// ```
    pub fn on_full(mut self, on_full: OnFull) -> Self {
        self.on_full = Some(on_full);
        self
    }

    /// Keeps values in memory while the receivers keep up, so that one that is acked in time is never written. **A crash loses up to
    /// `max_bytes` of values, none older than `max_age`.**
    ///
    /// All unacked values are written, in order, when they exceed `max_bytes` or the oldest reaches `max_age`. Each counts with its
    /// encoded size and 16 bytes, and with 256 more if a receiver has collected it among many single values. They are also written when:
    /// - a receiver drops one, or a sender calls [`flush`](super::Sender::flush);
    /// - the last sender or the last receiver is dropped, the receivers are [stopped](Self::until), or the broker is closed;
    /// - `main` ends, or a Unix process calls `exit`. That delays the exit by up to 10 s.
    ///
    /// While there is no receiver, each send writes its value. Once the receivers have caught up with the disk, they read from memory
    /// again. A written value has the timestamp of its send, or of an earlier one that was in memory with it.
    ///
    /// A blocking call or a drop that causes a write blocks for it. In async code, only the drop of the last half of a kind and
    /// [`Receiver::close`] do.
    ///
    /// Only the halves with this option share the values in memory. Other receivers, other groups, Kafka's clients, backups and the
    /// commands that read records see only those that have been written. [`acks`](Self::acks) and [`max_bytes`](Self::max_bytes) apply to what is
    /// written, which can exceed that limit by this one.
    ///
    /// If a write fails, the channel raises [`Alert::QueueProblem`](crate::Alert::QueueProblem), keeps the values and tries again. Receivers
    /// go on, and [`on_full`](Self::on_full) applies once the memory is full. [`Broker::close`] then fails with [`Error::NotStored`].
    ///
    /// This needs a standalone broker in this process, and cannot be combined with [`QueueBuilder::max_in_flight`], a
    /// [principal](Broker::as_principal) or a compacted topic. All halves that are open must have the same limits, and either all senders
    /// or none must drop the oldest values.
    ///
    /// ```
    /// # let broker = headwater::Broker::in_memory()?;
    /// let channel = broker.channel("readings", headwater::codec::Utf8);
    /// let (sender, receiver) = channel.memory_first(4 << 20, std::time::Duration::from_secs(10)).open()?;
    /// sender.send("21.5".to_owned())?;
    /// assert_eq!(sender.backlog()?.on_disk.values, 0);
    /// assert_eq!(receiver.recv()?.ack()?, "21.5");
    /// # anyhow::Ok(())
    /// ```
    pub fn memory_first(mut self, max_bytes: usize, max_age: Duration) -> Self {
        self.memory = Some(Limits { bytes: max_bytes, age: max_age });
        if self.acks.is_none() {
            self = self.acks(Acks::Appended);
        }
        self
    }

    /// Ends the receivers when `stop` is used, and leaves the remaining values on disk. From then on, a send to a full channel
    /// fails instead of waiting. A call that opens a receiver, and still waits for another host, fails with [`Error::Closed`]
    /// within two seconds.
    pub fn until(mut self, stop: &StopHandle) -> Self {
        self.stop = Some(stop.clone());
        self
    }

    /// Changes the settings of the channel's queue, such as its backoff or its dead-letter topic.
    pub fn queue(mut self, set: impl FnOnce(QueueBuilder) -> QueueBuilder) -> Self {
        self.queue = set(self.queue);
        self.queue.is_channel = true;
        self
    }

    /// Opens both halves.
    ///
    /// # Errors
    /// - [`Error::InvalidConfig`] or [`Error::Unsupported`] if [`max_bytes`](Self::max_bytes), [`on_full`](Self::on_full) or
    ///   [`memory_first`](Self::memory_first) cannot be applied.
    /// - The errors of [`TopicBuilder::open_or_create`](crate::TopicBuilder::open_or_create), [`Topic::producer`] and
    ///   [`QueueBuilder::build`].
    pub fn open(self) -> Result<(Sender<T>, Receiver<T>)> {
        let (topic, queue) = self.open_queue_unless_stopped()?;
        let receiver = self.receiver(topic.clone(), queue)?;
        Ok((self.sender(&topic)?, receiver))
    }

    /// Opens only the sending half. If the channel exists, that needs only the permission to write to its topic.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_sender(self) -> Result<Sender<T>> {
        let topic = self.topic()?;
        match self.register_queue(&topic) {
            // A receiver on an older node has registered it, this principal may only send, or the broker has no queues.
            Ok(()) | Err(Error::GroupInUse { .. } | Error::Denied { .. } | Error::Unsupported { .. }) => {
                self.sender(&topic)
            }
            Err(error) => Err(error),
        }
    }

    /// Opens only the receiving half.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_receiver(self) -> Result<Receiver<T>> {
        let (topic, queue) = self.open_queue_unless_stopped()?;
        self.receiver(topic, queue)
    }

    /// Checks that a caller that is about to create the topic may also [register the queue](Self::register_queue).
    fn check_creator(&self) -> Result<()> {
        if let Err(Error::UnknownTopic { .. }) = self.broker.topic(&self.name).open()
            && let Err(error @ Error::Denied { .. }) = self.queue.clone().build()
        {
            return Err(error);
        }
        Ok(())
    }

    fn check_options(&self) -> Result<()> {
        if self.on_full == Some(OnFull::DropOldest) && self.max_bytes.is_none() {
            let limit = "set `max_bytes` too, at which the channel is full".into();
            return Err(Error::InvalidConfig { setting: "on_full", value: "DropOldest".into(), limit });
        }
        if self.memory.is_some() && !self.broker.role().is_standalone() {
            let what = "only a standalone broker in this process supports `memory_first`; open the channel without it";
            return Err(Error::Unsupported { what: what.into() });
        }
        if self.memory.is_some() && self.broker.principal().is_some() {
            let what =
                "`memory_first` cannot check the permissions of a principal; open the channel without one of the two";
            return Err(Error::Unsupported { what: what.into() });
        }
        if let Some(max) = self.queue.max_in_flight.filter(|_| self.memory.is_some()) {
            let limit = "a channel with `memory_first` cannot have that limit; remove one of the two".into();
            return Err(Error::InvalidConfig { setting: "max_in_flight", value: max.to_string(), limit });
        }
        Ok(())
    }

    fn tail(&self, topic: &Topic, queue: Option<&Queue>) -> Result<Option<Arc<Tail>>> {
        let Some((limits, queue)) = self.memory.zip(queue.and_then(Queue::local)) else { return Ok(None) };
        registry::open(&self.broker, topic, &queue, limits, self.acks.unwrap_or_default()).map(Some)
    }

    fn topic(&self) -> Result<Topic> {
        self.check_options()?;
        self.check_creator()?;
        let topic = self.broker.topic(&self.name).retention(Retention::UNTIL_CONSUMED);
        let Some(bytes) = self.max_bytes else {
            return match topic.open_or_create_with_defaults() {
                Err(Error::Unsupported { .. }) if self.broker.role().is_remote() => {
                    self.broker.topic(&self.name).retention(Retention::forever()).open_or_create_with_defaults()
                }
                opened => opened,
            };
        };
        if bytes < MAX_BYTES_MIN {
            let limit = format!("it must be at least {MAX_BYTES_MIN}");
            return Err(Error::InvalidConfig { setting: "max_bytes", value: bytes.to_string(), limit });
        }
        if !self.broker.role().is_standalone() {
            let what = "only a standalone broker in this process can enforce `max_bytes`; open the channel without it";
            return Err(Error::Unsupported { what: what.into() });
        }
        let segment_bytes = segment_bytes(bytes, self.broker.registry().context());
        let topic = topic.segment_bytes(segment_bytes).open_or_create_with_defaults()?;
        check_topic(&topic.known_config(), bytes)?;
        // The topic may have been created with a higher limit, or by a receiver without one.
        if topic.known_config().segment_bytes > segment_bytes {
            topic.alter(|config| config.segment_bytes = segment_bytes)?;
        }
        Ok(topic)
    }

    /// Opens the queue once if no receiver ever has. Otherwise retention would delete the values that other groups have read.
    fn register_queue(&self, topic: &Topic) -> Result<()> {
        match self.broker.group(&self.name).offsets() {
            Ok(offsets) if offsets.iter().any(|it| it.partition.topic == *topic.name()) => Ok(()),
            Ok(_) | Err(Error::UnknownGroup { .. }) => self.queue.clone().build().map(drop),
            Err(error) => Err(error),
        }
    }

    fn sender(&self, topic: &Topic) -> Result<Sender<T>> {
        let acks = self.acks.unwrap_or_default();
        let producer = topic.producer_builder().acks(acks).build()?;
        if acks == Acks::Appended && self.broker.role().is_standalone() {
            // The first send would fsync this mark. It also reports a failure.
            let _ = topic.partition(0).map(|partition| partition.log().flush().mark_open(partition.log()));
        }
        let stop = self.stop.clone().unwrap_or_default();
        let has_limit = self.max_bytes.is_some() || self.memory.is_some();
        let queue = has_limit.then(|| self.queue.clone().build()).transpose()?;
        let on_full = self.on_full.unwrap_or_default();
        let space = queue.as_ref().and_then(Queue::local).map(|queue| DiskSpace { queue, on_full });
        let limit = self.max_bytes.zip(space.clone());
        let tail = self.tail(topic, queue.as_ref())?;
        let sink = Sink::new(Arc::new(SinkSettings {
            broker: self.broker.clone(),
            limit: limit.map(|(bytes, space)| SizeLimit::new(bytes, space.queue, stop.clone(), on_full)),
            space: space.clone(),
            on_full: self.on_full.or(has_limit.then_some(on_full)),
            stop,
            queue: queue.map_or_else(OnceLock::new, OnceLock::from),
            queue_builder: self.queue.clone(),
            template: producer,
        }));
        let bytes: Box<dyn ByteSender> = match tail.zip(space) {
            Some((tail, space)) => Box::new(TailSender::new(tail, sink, space)?),
            None => Box::new(sink),
        };
        let sender = DurableSender { bytes, codec: Arc::clone(&self.codec) };
        Ok(Sender(sender::Flavor::Durable(Box::new(sender))))
    }

    /// Opens the topic, and the queue of a receiver.
    fn open_queue(&self) -> Result<(Topic, Queue)> {
        let topic = self.topic()?;
        let mut queue = self.queue.clone();
        queue.max_in_flight.get_or_insert(IN_FLIGHT_MAX);
        queue.unsynced_acks_max = self.unsynced_acks_max;
        Ok((topic, queue.build()?))
    }

    /// Does [`open_queue`](Self::open_queue), but leaves that to another thread if it has to wait for another host after a stop.
    fn open_queue_unless_stopped(&self) -> Result<(Topic, Queue)> {
        let Some(stop) = self.stop.as_ref().filter(|_| !self.broker.role().is_standalone()) else {
            return self.open_queue();
        };
        let Self { acks, memory, on_full, max_bytes, unsynced_acks_max, .. } = *self;
        let channel = self.broker.channel(&self.name, Bytes);
        let channel = ChannelBuilder {
            acks,
            memory,
            on_full,
            max_bytes,
            unsynced_acks_max,
            queue: self.queue.clone(),
            ..channel
        };
        let opening = self.broker.registry().context().threads().spawn(move || channel.open_queue());
        loop {
            let was_stopped = stop.is_stopped();
            if opening.finishes_within(STOP_CHECK) {
                return opening.join();
            }
            if was_stopped {
                return Err(Error::Closed { what: "the channel" });
            }
        }
    }

    fn receiver(&self, topic: Topic, queue: Queue) -> Result<Receiver<T>> {
        let tail = self.tail(&topic, Some(&queue))?;
        let stop = self.stop.clone().unwrap_or_default();
        let source = Source::new(queue, topic, stop, self.queue.max_in_flight, tail, self.broker.clone());
        let receiver = DurableReceiver::new(Arc::new(source), Arc::clone(&self.codec));
        Ok(Receiver::new(receiver::Flavor::Durable(Arc::new(receiver))))
    }
}

impl<T: Send + 'static> ChannelBuilder<T> {
    /// Async form of [`open`](Self::open).
    ///
    /// # Errors
    /// As that method.
    pub async fn open_async(self) -> Result<(Sender<T>, Receiver<T>)> {
        self.unblock(Self::open).await
    }

    /// Async form of [`open_sender`](Self::open_sender).
    ///
    /// # Errors
    /// As that method.
    pub async fn open_sender_async(self) -> Result<Sender<T>> {
        self.unblock(Self::open_sender).await
    }

    /// Async form of [`open_receiver`](Self::open_receiver).
    ///
    /// # Errors
    /// As that method.
    pub async fn open_receiver_async(self) -> Result<Receiver<T>> {
        self.unblock(Self::open_receiver).await
    }

    async fn unblock<R: Send + 'static>(self, open: fn(Self) -> R) -> R {
        self.broker.registry().context().threads().unblock(move || open(self)).await
    }
}

impl<T> fmt::Debug for ChannelBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelBuilder")
            .field("name", &self.name)
            .field("max_bytes", &self.max_bytes)
            .finish_non_exhaustive()
    }
}
