//! The idempotent producer's async methods, which run the blocking ones on the blocking pool.

use crate::batch::BatchBuilder;
use crate::clients::producer::ProducerBuilder;
use crate::clients::producer::async_support::{DetachedRecord, until_unthrottled};
use crate::clients::producer::idempotent::{IdempotentProducer, SendOutcome};
use crate::common::error::Result;
use crate::common::record::Record;
use crate::common::types::PartitionId;
use crate::platform::blocking::{Threads, finish};

impl ProducerBuilder {
    /// Creates an [`IdempotentProducer`] asynchronously; see [`build_idempotent`](Self::build_idempotent). If the future
    /// is cancelled, an existing producer with this name may still be fenced. So may one that you create before the
    /// cancelled call has ended in the background.
    ///
    /// # Errors
    /// Returns the same errors as [`build_idempotent`](Self::build_idempotent).
    pub async fn build_idempotent_async(self, name: &str) -> Result<IdempotentProducer> {
        let name = name.to_owned();
        self.topic.context().threads().unblock(move || self.build_idempotent(&name)).await
    }
}

impl IdempotentProducer {
    /// Appends a record unless it is a duplicate, and waits for the acknowledgement. This is [`produce`](Self::produce)
    /// for any async runtime.
    ///
    /// If the future is cancelled, the record may or may not be stored. Send it again with the same sequence number
    /// before you send a higher one.
    ///
    /// ```
    /// use headwater::{Broker, Record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// let orders = Broker::in_memory()?.topic("orders").create_async().await?;
    /// let mut loader = orders.producer_builder().build_idempotent_async("loader-1").await?;
    /// assert!(loader.send_async(7, Record::new("paid")).await?.is_new());
    /// assert!(!loader.send_async(7, Record::new("paid")).await?.is_new());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The causes that [`produce`](Self::produce) lists.
    pub async fn send_async(&mut self, sequence: u64, record: Record<'_>) -> Result<SendOutcome> {
        let record = DetachedRecord::new(&record);
        Ok(self.send_on_pool(move |producer| Ok(vec![producer.produce(sequence, record.as_record())?])).await?[0])
    }

    /// Appends the records that are not duplicates, and waits for the acknowledgements. This is
    /// [`send_batch`](Self::send_batch) for any async runtime.
    ///
    /// If the future is cancelled, any of the records may be stored. Send the batch again before you send higher numbers.
    ///
    /// # Errors
    /// Returns the same errors as [`send_batch`](Self::send_batch).
    pub async fn send_batch_async(&mut self, records: &[(u64, Record<'_>)]) -> Result<Vec<SendOutcome>> {
        let records = Vec::from_iter(records.iter().map(|(number, record)| (*number, DetachedRecord::new(record))));
        self.send_on_pool(move |producer| {
            producer.send_batch(&Vec::from_iter(records.iter().map(|(number, record)| (*number, record.as_record()))))
        })
        .await
    }

    /// Returns [`last_sequence`](Self::last_sequence) asynchronously. This method is cancel-safe.
    ///
    /// # Errors
    /// Returns the same errors as [`last_sequence`](Self::last_sequence).
    pub async fn last_sequence_async(&self, partition: PartitionId) -> Result<Option<u64>> {
        let copy = self.copy();
        self.threads().unblock(move || copy.last_sequence(partition)).await
    }

    /// Returns [`stored_up_to`](Self::stored_up_to) asynchronously. This method is cancel-safe.
    ///
    /// # Errors
    /// Returns the same errors as [`last_sequence`](Self::last_sequence).
    pub async fn stored_up_to_async(&self) -> Result<Option<u64>> {
        let copy = self.copy();
        self.threads().unblock(move || copy.stored_up_to()).await
    }

    async fn send_on_pool(
        &mut self,
        send: impl FnOnce(&mut Self) -> Result<Vec<SendOutcome>> + Send + 'static,
    ) -> Result<Vec<SendOutcome>> {
        if let Some((copy, _)) = self.threads().cooperate(finish(&mut self.in_flight)).await {
            *self = *copy;
        }
        // Wait here, so that a throttled producer holds no thread. The send itself reports any error, and records that
        // it must be repeated.
        let _ = until_unthrottled(&self.topic, &mut self.meter, self.on_throttle).await;
        let mut copy = Box::new(self.copy());
        std::mem::swap(&mut copy.builder, &mut self.builder);
        self.in_flight = Some(self.threads().spawn(move || {
            let sent = send(&mut copy);
            (copy, sent)
        }));
        let (copy, sent) = finish(&mut self.in_flight).await.expect("the send was just started");
        *self = *copy;
        sent
    }

    /// Blocks until an async send whose future was dropped has ended, and takes over its list of records to resend.
    pub(super) fn join_cancelled_send(&mut self) {
        if let Some(task) = self.in_flight.take() {
            *self = *task.join().0;
        }
    }

    fn threads(&self) -> Threads {
        self.topic.context().threads()
    }

    /// Returns a producer with the same identity and state. Only one of the two may send at a time.
    fn copy(&self) -> Self {
        Self {
            topic: self.topic.clone(),
            permit: self.permit.clone(),
            meter: self.meter.clone(),
            on_throttle: self.on_throttle,
            name: self.name.clone(),
            identity: self.identity.clone(),
            acks: self.acks,
            partitioner: self.partitioner.clone(),
            builder: BatchBuilder::new(),
            partitions: self.partitions,
            must_resend: self.must_resend.clone(),
            trusts_numbers: self.trusts_numbers,
            compared: self.compared.clone(),
            in_flight: None,
        }
    }
}
