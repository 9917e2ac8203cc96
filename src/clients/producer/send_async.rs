//! The producer's async methods.
//!
//! On a standalone broker, the task appends to the page cache itself and awaits the fsync. On a remote broker, it
//! submits the batches and awaits their responses. In a cluster, an append waits for other nodes, so it runs on the blocking pool.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::encoded_len;
use crate::clients::producer::append::batch_bytes_max;
use crate::clients::producer::async_support::{DetachedRecord, until_unthrottled};
use crate::clients::producer::{Producer, RecordMetadata, Route, SendBatchError, batch_result};
use crate::common::config::{Acks, OnThrottle};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::{Offset, PartitionId};
use crate::log::until_durable::until_all_durable;
use crate::platform::blocking::finish;
use crate::platform::cooperative::within_budget;

impl Producer {
    /// Sends one record and waits until it is as durable as the producer's acks require. This is
    /// [`produce`](Self::produce) for any async runtime.
    ///
    /// Each call waits for its own fsync. For throughput, use [`send_batch_async`](Self::send_batch_async), or give
    /// several tasks a clone of the producer each.
    ///
    /// If the future is cancelled, the record may or may not be stored. It is never stored after a record that this
    /// producer sends later to the same partition.
    ///
    /// ```
    /// use headwater::{Broker, Record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// let orders = Broker::in_memory()?.topic("orders").create_async().await?;
    /// let line = format!("paid {}", 19.90);
    /// assert_eq!(orders.producer()?.send_async(Record::new(&line)).await?.offset, 0);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The causes that [`produce`](Self::produce) lists.
    pub async fn send_async(&mut self, record: Record<'_>) -> Result<RecordMetadata> {
        let threads = self.collecting.threads;
        if let Some(sent) = within_budget(|| threads.on_executor(|| self.try_grow(&record))) {
            return Ok(sent);
        }
        let records = [record];
        let mut sent = [None];
        self.collecting.threads.cooperate(self.try_send_async(&records, &mut sent)).await?;
        Ok(sent[0].expect("the record has an offset after a successful send"))
    }

    /// Sends several records and waits until they are as durable as the producer's acks require. This is
    /// [`send_batch`](Self::send_batch) for any async runtime.
    ///
    /// If the future is cancelled, any of the records may be stored, but never after a record that this producer sends
    /// later to the same partition.
    ///
    /// # Errors
    /// [`SendBatchError`] lists the records that were appended and gives the error for the rest.
    pub async fn send_batch_async(&mut self, records: &[Record<'_>]) -> Result<Vec<RecordMetadata>, SendBatchError> {
        let mut sent = vec![None; records.len()];
        let result = self.collecting.threads.cooperate(self.try_send_async(records, &mut sent)).await;
        batch_result(sent, result)
    }

    /// Appends one record only if the log end offset equals `expected`. This is
    /// [`send_if_next_offset`](Self::send_if_next_offset) for any async runtime. Cancelling it has the same effect as for
    /// [`send_async`](Self::send_async).
    ///
    /// # Errors
    /// The causes that [`send_if_next_offset`](Self::send_if_next_offset) lists.
    pub async fn send_if_next_offset_async(
        &mut self,
        partition: PartitionId,
        expected: Offset,
        record: Record<'_>,
    ) -> Result<RecordMetadata> {
        let offsets = self.send_batch_if_next_offset_async(partition, expected, &[record]).await?;
        Ok(RecordMetadata { partition, offset: offsets.start })
    }

    /// Appends one batch only if the log end offset equals `expected`. This is
    /// [`send_batch_if_next_offset`](Self::send_batch_if_next_offset) for any async runtime. If the future is cancelled,
    /// either all records are stored or none.
    ///
    /// # Errors
    /// Returns the same errors as [`send_batch_if_next_offset`](Self::send_batch_if_next_offset).
    pub async fn send_batch_if_next_offset_async(
        &mut self,
        partition: PartitionId,
        expected: Offset,
        records: &[Record<'_>],
    ) -> Result<Range<Offset>> {
        self.collecting.threads.cooperate(finish(&mut self.in_flight)).await;
        until_unthrottled(&self.topic, &mut self.meter, self.on_throttle).await?;
        let send = move |producer: &mut Self, records: &[Record<'_>], _: &mut [_]| {
            producer.send_if(partition, expected, records).map(drop)
        };
        self.send_on_pool(records, send).await.1?;
        Ok(expected..expected + records.len() as u64)
    }

    /// Flushes asynchronously; see [`flush`](Self::flush). This method is cancel-safe: cancelling it does not withdraw
    /// any record.
    ///
    /// # Errors
    /// Returns the same errors as [`flush`](Self::flush).
    pub async fn flush_async(&mut self) -> Result<()> {
        let threads = self.collecting.threads;
        let flush = async {
            finish(&mut self.in_flight).await;
            if let Some(accumulator) = &self.accumulator {
                accumulator.until_flushed().await;
            }
            self.flush()
        };
        threads.cooperate(flush).await
    }

    /// Flushes asynchronously and closes the producer. It has no timeout, so use your runtime's. If the future is
    /// cancelled, the buffered records are still sent, as when the producer is dropped.
    ///
    /// # Errors
    /// Returns the same errors as [`flush`](Self::flush).
    pub async fn close_async(mut self) -> Result<()> {
        self.flush_async().await
    }

    /// Does [`produce`](Self::produce) on an executor's thread, for a producer with [`Acks::Appended`] on a standalone broker. Returns
    /// `None` if that may block.
    #[cfg(feature = "queues")]
    pub(crate) fn produce_without_waiting(&mut self, partition: PartitionId, record: Record<'_>) -> Option<Result<()>> {
        let is_prepared = self.unprepared(&[Route { partition, at: 0 }]).is_empty();
        let threads = self.collecting.threads;
        (is_prepared && !self.meter.limiter().is_on())
            .then(|| threads.on_executor(|| self.produce(record.partition(partition)).map(drop)))
    }

    async fn try_send_async(&mut self, records: &[Record<'_>], sent: &mut [Option<RecordMetadata>]) -> Result<()> {
        finish(&mut self.in_flight).await;
        let routes = match records {
            [record] => {
                let route = Route { partition: self.choose_partition(record)?, at: 0 };
                if self.can_append_at_once(&route) {
                    self.advance_sticky_partition();
                    let threads = self.collecting.threads;
                    sent[0] = Some(threads.on_executor(|| self.send_to(route.partition, record))?);
                    return Ok(());
                }
                vec![route]
            }
            _ => self.route(records)?,
        };
        let unprepared = self.unprepared(&routes);
        if !unprepared.is_empty() {
            let topic = self.topic.clone();
            self.collecting.threads.unblock(move || topic.prepare(&unprepared)).await;
        }
        self.check_partitions(&routes)?;
        self.charge_quota_async(records).await?;
        self.advance_sticky_partition();
        if self.can_submit_at_once(records, &routes) {
            let (mut batches, started) = self.start_routed(records, &routes, sent);
            for completion in Vec::from_iter(batches.started.iter().filter_map(|(.., append)| append.completion())) {
                completion.done().until(|| completion.is_known().then_some(())).await;
            }
            return batches.finish_from(0).and(started);
        }
        if !self.topic.context().role().is_standalone() {
            let send = move |producer: &mut Self, records: &[Record<'_>], sent: &mut [_]| {
                producer.append_and_wait(records, &routes, sent)
            };
            let (locations, result) = self.send_on_pool(records, send).await;
            sent.copy_from_slice(&locations);
            return result;
        }
        let acks = self.collecting.acks;
        let threads = self.collecting.threads;
        let routes = &routes[..];
        let (ends, appended) = threads.on_executor(move || {
            let this = self;
            let sent = sent;
            this.append_routed(records, routes, sent)
        });
        if acks != Acks::Appended {
            until_all_durable(&Vec::from_iter(ends.iter().map(|(partition, end)| (partition.log(), *end)))).await?;
        }
        appended
    }

    /// Returns whether a send along `route` only appends to the page cache, and waits for nothing.
    fn can_append_at_once(&self, route: &Route) -> bool {
        self.collecting.acks == Acks::Appended
            && self.topic.context().role().is_standalone()
            && !self.meter.limiter().is_on()
            && self.unprepared(std::slice::from_ref(route)).is_empty()
    }

    /// Returns whether a remote broker's sender takes the records without a wait: it has room, and each partition gets one
    /// batch. Its queues keep the order, also if the send is cancelled.
    fn can_submit_at_once(&self, records: &[Record<'_>], routes: &[Route]) -> bool {
        let fits = |routes: &[Route]| {
            let size = routes.iter().map(|route| encoded_len(&records[route.at])).fold(0, usize::saturating_add);
            self.topic.partition(routes[0].partition).is_ok_and(|partition| {
                size <= batch_bytes_max(partition) && partition.replicated().is_some_and(|it| it.others.has_room())
            })
        };
        self.is_remote && routes.chunk_by(|one, next| one.partition == next.partition).all(fits)
    }

    /// Charges the records to the produce quota. If throttled, waits or fails according to `on_throttle`.
    async fn charge_quota_async(&mut self, records: &[Record<'_>]) -> Result<()> {
        loop {
            until_unthrottled(&self.topic, &mut self.meter, self.on_throttle).await?;
            match self.meter.pass(|| records.iter().map(encoded_len).sum(), OnThrottle::Refuse, || Ok(())) {
                // Another producer has used up the quota first.
                Err(Error::Throttled { .. }) if self.on_throttle != OnThrottle::Refuse => {}
                charged => return charged,
            }
        }
    }

    /// Calls `send` on the blocking pool with copies of this producer and of the records. Returns the locations that it
    /// has filled in, and its result.
    async fn send_on_pool(
        &mut self,
        records: &[Record<'_>],
        send: impl FnOnce(&mut Self, &[Record<'_>], &mut [Option<RecordMetadata>]) -> Result<()> + Send + 'static,
    ) -> (Vec<Option<RecordMetadata>>, Result<()>) {
        let records = Vec::from_iter(records.iter().map(DetachedRecord::new));
        let mut producer = self.clone();
        // The records that `produce_nowait` has buffered go first.
        producer.accumulator = self.accumulator.as_ref().map(Arc::clone);
        self.in_flight = Some(self.collecting.threads.spawn(move || {
            let (records, mut sent) =
                (Vec::from_iter(records.iter().map(DetachedRecord::as_record)), vec![None; records.len()]);
            let result = send(&mut producer, &records, &mut sent);
            (sent, result)
        }));
        finish(&mut self.in_flight).await.expect("the send was just started")
    }
}
