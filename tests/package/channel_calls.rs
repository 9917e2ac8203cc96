//! A program that uses the other calls of memory channels. `run` checks what it links.

use headwater::channel::{self, Select};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (sender, receiver) = channel::bounded(4);
    let (total_sender, total) = channel::unbounded();
    std::thread::spawn(move || total_sender.send(receiver.iter().flatten().map(|value| *value).sum::<u32>()));
    sender.send(0)?;
    sender.reserve()?.send(1)?;
    sender.send_batch(&mut Vec::from_iter(2..9))?;
    Select::new().on(sender.send_async(9), |sent| sent).wait()?;
    drop(sender);
    println!("{}", total.recv_batch(1)?.ack()?[0]);
    Ok(())
}
