//! Leaves a queue that has never had a job in a data directory: `leave_queue DIR`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let broker = headwater::Broker::open(std::env::args().nth(1).ok_or("name a directory")?)?;
    broker.topic("mails").create()?;
    broker.queue("mailers").topic("mails").build()?;
    Ok(broker.close(std::time::Duration::from_secs(60))?)
}
