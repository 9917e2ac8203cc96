//! Leaves a half-worked queue in a data directory: `half_worked DIR close|exit`. It is built against each release.

use std::time::Duration;

use headwater::{Broker, Record};

fn main() -> headwater::Result<()> {
    let arguments = Vec::from_iter(std::env::args());
    let broker = Broker::open(&arguments[1])?;
    let mut mails = broker.topic("mails").create()?.producer()?;
    for number in 0..20 {
        mails.send(Record::new(number.to_string().as_bytes()))?;
    }
    let queue = broker.queue("mailers").topic("mails").dead_letter("mails.dead").build()?;
    for job in queue.take_batch(12, Duration::from_secs(60))? {
        match job.offset() % 4 {
            0 => job.ack()?,
            1 => job.retry_after(Duration::ZERO)?,
            2 => job.retry_after(Duration::from_secs(3600))?,
            _ => job.reject()?,
        }
    }
    if arguments[2] == "exit" {
        std::process::exit(0);
    }
    drop(queue);
    broker.close(Duration::from_secs(60))
}
