//! A follower's consumer as a `Stream` of owned records.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::stream::{FusedStream, Stream};

use crate::clients::consumer::owned_record::OwnedConsumerRecord;
use crate::clients::follower::consumer::FollowerConsumer;
use crate::common::error::Result;
use crate::platform::cooperative::Pacer;

/// A [`Stream`] of a follower's records, created by [`FollowerConsumer::into_stream`]. Requires the `stream` feature.
///
/// The stream polls one batch at a time and returns copies of its records. Waiting for the next item is cancel-safe. An
/// error of [`FollowerConsumer::poll`] is an item: it skips no record, and the next item tries again. To seek past such
/// an error or to take a bookmark, use [`consumer_mut`](Self::consumer_mut). The stream ends after it has reported that
/// all its named topics are deleted, unless it has a pattern. It does not end when the broker closes.
///
/// ```
/// use futures_util::StreamExt;
/// use headwater::{Broker, Follower, Record, Start};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> anyhow::Result<()> {
/// # let dir = tempfile::tempdir()?;
/// let orders = Broker::open_async(dir.path()).await?.topic("orders").create_async().await?;
/// orders.producer()?.send_batch_async(&[Record::new("paid"), Record::new("refunded")]).await?;
///
/// let consumer = Follower::open(dir.path())?.consumer(Start::Earliest).topics(["orders"]);
/// let mut records = consumer.build_async().await?.into_stream();
/// assert_eq!(records.next().await.expect("a record")?.value(), b"paid");
/// let bookmark = records.consumer_mut().bookmark()?; // does not cover the second record
/// assert_eq!(bookmark.positions().map(|(_, offset)| offset).collect::<Vec<_>>(), [1]);
/// # Ok(())
/// # }
/// ```
#[must_use = "a stream does nothing unless it is polled"]
pub struct FollowerStream {
    consumer: FollowerConsumer,
    /// The records of the consumer's last fetch that have not been returned yet.
    buffered: std::vec::IntoIter<OwnedConsumerRecord>,
    has_ended: bool,
    pacer: Pacer,
}

impl FollowerConsumer {
    /// Converts this consumer into a stream of owned records that starts at the current positions; see
    /// [`FollowerStream`]. Requires the `stream` feature.
    pub fn into_stream(self) -> FollowerStream {
        FollowerStream {
            consumer: self,
            buffered: Vec::new().into_iter(),
            has_ended: false,
            pacer: Pacer::for_stream(),
        }
    }
}

impl FollowerStream {
    /// Returns the consumer, positioned after the last record that the stream has returned. The stream discards the
    /// records that it has buffered and reads them again, so do not call this for every record.
    pub fn consumer_mut(&mut self) -> &mut FollowerConsumer {
        self.consumer.fetcher.rewind_last(std::mem::take(&mut self.buffered).len());
        &mut self.consumer
    }
}

impl Stream for FollowerStream {
    type Item = Result<OwnedConsumerRecord>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.has_ended {
            return Poll::Ready(None);
        }
        if this.buffered.len() > 0 {
            ready!(this.pacer.poll_proceed(cx));
        } else if let Err(error) = ready!(this.consumer.poll_fetch(cx)) {
            this.has_ended = this.consumer.has_ended();
            return Poll::Ready(Some(Err(error)));
        } else {
            this.buffered = this.consumer.batch().iter().map(Into::into).collect::<Vec<_>>().into_iter();
        }
        Poll::Ready(this.buffered.next().map(Ok))
    }
}

impl FusedStream for FollowerStream {
    fn is_terminated(&self) -> bool {
        self.has_ended
    }
}

impl fmt::Debug for FollowerStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowerStream").field("buffered", &self.buffered.len()).finish_non_exhaustive()
    }
}
