//! The channels that a user would choose from, behind one blocking and one async interface.

#[cfg(feature = "channel")]
use headwater::channel;

/// Returns the highest figure of `$work::<PEER, WORDS>$arguments`. Without `$words`, the arguments give the value's size.
macro_rules! fastest {
    ($work:ident $arguments:tt, $($peer:ty),+) => {
        $crate::channel_peers::highest(&[$((stringify!($peer), $work::<$peer, _> $arguments)),+])
    };
    ($work:ident::<$words:literal> $arguments:tt, $($peer:ty),+) => {
        $crate::channel_peers::highest(&[$((stringify!($peer), $work::<$peer, $words> $arguments)),+])
    };
}
pub(crate) use fastest;

pub(crate) fn highest(figures: &[(&str, f64)]) -> f64 {
    if std::env::var_os("HEADWATER_BENCH_SAMPLES").is_some() {
        println!("peers {figures:.2?}");
    }
    figures.iter().map(|(_, figure)| *figure).fold(0.0, f64::max)
}

/// The values of a row, as that many `u64` words.
pub(crate) type Value<const N: usize> = [u64; N];

pub(crate) trait Blocking<const N: usize> {
    type Sender: Clone + Send;
    type Receiver: Clone + Send;
    fn create(capacity: usize) -> (Self::Sender, Self::Receiver);
    fn send(sender: &Self::Sender, value: Value<N>);
    /// Waits for a value. Returns `None` once the channel is empty and has no sender.
    fn next(receiver: &Self::Receiver) -> Option<Value<N>>;

    #[inline(always)]
    fn recv(receiver: &Self::Receiver) -> Value<N> {
        Self::next(receiver).expect("closed")
    }
}

pub(crate) trait Async: 'static {
    type Sender: Clone + Send + Sync;
    type Receiver: Send;
    fn create(capacity: usize) -> (Self::Sender, Self::Receiver);
    fn send(sender: &Self::Sender, value: Value<4>) -> impl Future<Output = ()> + Send;
    fn recv(receiver: &mut Self::Receiver) -> impl Future<Output = Value<4>> + Send;
}

pub(crate) struct Headwater;
pub(crate) struct Crossbeam;
pub(crate) struct Flume;
pub(crate) struct Kanal;
pub(crate) struct Crossfire;
pub(crate) struct Tokio;
/// The unbounded form of a channel, which ignores the capacity.
pub(crate) struct Unbounded<C>(C);

macro_rules! blocking {
    ($name:ty, $sender:ty, $receiver:ty, $create:expr $(, $ack:ident)?) => {
        impl<const N: usize> Blocking<N> for $name {
            type Sender = $sender;
            type Receiver = $receiver;

            fn create(capacity: usize) -> (Self::Sender, Self::Receiver) {
                $create(capacity)
            }

            #[inline(always)]
            fn send(sender: &Self::Sender, value: Value<N>) {
                assert!(sender.send(value).is_ok(), "closed");
            }

            #[inline(always)]
            fn next(receiver: &Self::Receiver) -> Option<Value<N>> {
                receiver.recv().ok()$(.map(|value| value.$ack().expect("ack failed")))?
            }
        }
    };
}

type Array<const N: usize> = crossfire::mpmc::Array<Value<N>>;
type List<const N: usize> = crossfire::mpmc::List<Value<N>>;

#[cfg(feature = "channel")]
blocking!(Headwater, channel::Sender<Value<N>>, channel::Receiver<Value<N>>, channel::bounded, ack);
blocking!(
    Crossbeam,
    crossbeam_channel::Sender<Value<N>>,
    crossbeam_channel::Receiver<Value<N>>,
    crossbeam_channel::bounded
);
blocking!(Flume, flume::Sender<Value<N>>, flume::Receiver<Value<N>>, flume::bounded);
blocking!(Kanal, kanal::Sender<Value<N>>, kanal::Receiver<Value<N>>, kanal::bounded);
blocking!(Crossfire, crossfire::MTx<Array<N>>, crossfire::MRx<Array<N>>, crossfire::mpmc::bounded_blocking);

#[cfg(feature = "unbounded")]
blocking!(Unbounded<Headwater>, channel::Sender<Value<N>>, channel::Receiver<Value<N>>, |_| channel::unbounded(), ack);
blocking!(Unbounded<Crossbeam>, crossbeam_channel::Sender<Value<N>>, crossbeam_channel::Receiver<Value<N>>, |_| {
    crossbeam_channel::unbounded()
});
blocking!(Unbounded<Flume>, flume::Sender<Value<N>>, flume::Receiver<Value<N>>, |_| flume::unbounded());
blocking!(Unbounded<Kanal>, kanal::Sender<Value<N>>, kanal::Receiver<Value<N>>, |_| kanal::unbounded());
blocking!(Unbounded<Crossfire>, crossfire::MTx<List<N>>, crossfire::MRx<List<N>>, |_| {
    crossfire::mpmc::unbounded_blocking()
});

macro_rules! asynchronous {
    ($name:ty, $sender:ty, $receiver:ty, $create:expr, $send:ident, $recv:ident $(, $ack:ident)?) => {
        impl Async for $name {
            type Sender = $sender;
            type Receiver = $receiver;

            fn create(capacity: usize) -> (Self::Sender, Self::Receiver) {
                $create(capacity)
            }

            #[inline(always)]
            async fn send(sender: &Self::Sender, value: Value<4>) {
                assert!(sender.$send(value).await.is_ok(), "closed");
            }

            #[inline(always)]
            async fn recv(receiver: &mut Self::Receiver) -> Value<4> {
                receiver.$recv().await.expect("closed")$(.$ack().await.expect("ack failed"))?
            }
        }
    };
}

#[cfg(feature = "channel")]
asynchronous!(
    Headwater,
    channel::Sender<Value<4>>,
    channel::Receiver<Value<4>>,
    channel::bounded,
    send_async,
    recv_async,
    ack_async
);
asynchronous!(Flume, flume::Sender<Value<4>>, flume::Receiver<Value<4>>, flume::bounded, send_async, recv_async);
asynchronous!(Kanal, kanal::AsyncSender<Value<4>>, kanal::AsyncReceiver<Value<4>>, kanal::bounded_async, send, recv);
asynchronous!(
    Crossfire,
    crossfire::MAsyncTx<Array<4>>,
    crossfire::MAsyncRx<Array<4>>,
    crossfire::mpmc::bounded_async,
    send,
    recv
);
asynchronous!(
    Tokio,
    tokio::sync::mpsc::Sender<Value<4>>,
    tokio::sync::mpsc::Receiver<Value<4>>,
    tokio::sync::mpsc::channel,
    send,
    recv
);
