//! The rows of a channel in another process than its broker: one over a slow link, and one for the memory of held values.

use std::hint::black_box;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use headwater::Broker;
use headwater::codec::Bytes;

use crate::buffer_batches::{SENT, fill, on_disk, receive_each, timed};
use crate::rounds::Options;
use crate::{Rounds, scaled};

const ROUND_TRIP: Duration = Duration::from_millis(30);

/// The baseline is the rate of a receiver that waits one round trip for each value.
pub(crate) fn slow_link(options: &Options) -> Rounds {
    let values = SENT * scaled(options, 2e2);
    let ours = |broker: &Broker| {
        fill(broker, values)?;
        let door = TcpListener::bind("127.0.0.1:0")?;
        let address = door.local_addr()?;
        let listener = broker.port().advertised("127.0.0.1", address.port()).listen("127.0.0.1:0")?;
        start_proxy(door, listener.addr());
        let remote = Broker::connect([address.to_string()]).insecure().open()?;
        let receiver = remote.channel("values", Bytes).background_acks(1000).open_receiver()?;
        timed(values, || receive_each(&receiver, values))
    };
    options.interleave(|| on_disk(ours), || 1e-3 / ROUND_TRIP.as_secs_f64())
}

fn start_proxy(door: TcpListener, target: SocketAddr) {
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (near, far) = (door.accept()?.0, TcpStream::connect(target)?);
            delay(near.try_clone()?, far.try_clone()?)?;
            delay(far, near)?;
        }
    });
}

/// Copies `from` to `to`, half a round trip late.
fn delay(mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = vec![0; 1 << 16];
        while let Ok(len @ 1..) = from.read(&mut bytes) {
            let _ = sender.send((Instant::now() + ROUND_TRIP / 2, bytes[..len].to_vec()));
        }
    });
    thread::spawn(move || {
        for (due, bytes) in receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)?;
        }
        to.shutdown(std::net::Shutdown::Both)
    });
    Ok(())
}

/// Prints the heap memory of the client and its broker for each value that is received singly and held, without the value itself.
pub(crate) fn print_held(options: &Options) {
    let values = SENT * scaled(options, 1e3);
    let bytes = on_disk(|broker| {
        fill(broker, 2 * values)?;
        let (_listener, remote) = crate::tasks::connect(broker);
        let receiver = remote.channel("values", Bytes).open_receiver()?;
        let hold = || (0..values).map(|_| Ok(receiver.recv()?.into_parts().1)).collect::<anyhow::Result<Box<[_]>>>();
        // The first half makes the buffers of the connection grow.
        let (_first, before) = (hold()?, heap_bytes());
        let _second = black_box(hold()?);
        Ok((heap_bytes() - before) * 1e3 / values as f64)
    });
    println!("\nA value that a remote receiver holds takes {bytes:.0} B in the client and the broker together.");
}

#[allow(unsafe_code, reason = "the C library has the allocator's statistics")]
pub(crate) fn heap_bytes() -> f64 {
    // SAFETY: the function has no preconditions.
    let heap = unsafe { libc::mallinfo2() };
    (heap.uordblks + heap.hblkhd) as f64
}
