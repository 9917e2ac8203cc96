//! A job service with typed jobs, a delay, a priority, deduplication, retries and a graceful shutdown on Ctrl-C.
//! Run it with `cargo run --features json --example job_service`, and again to see that it remembers its jobs.
#![allow(clippy::print_stdout, reason = "examples print their results")]

use headwater::{Broker, Job, JobOptions, Retention, StopHandle, TypedRecord, codec::Json};
use std::time::Duration;

#[derive(serde::Serialize, serde::Deserialize)]
struct Mail {
    to: String,
    subject: String,
}

fn main() -> anyhow::Result<()> {
    let broker = Broker::open("job-service-data")?;
    let mut mails =
        broker.topic("mails").retention(Retention::UNTIL_CONSUMED).open_or_create()?.typed(Json).producer()?;
    let queue = broker.queue("mailers").topic("mails").dead_letter("mails.dead").build()?;

    let mail = |subject: &str| Mail { to: "ann@example.com".into(), subject: subject.into() };
    for _ in 0..2 {
        mails.send(TypedRecord::new(&mail("Welcome")).job(&JobOptions::new().id("welcome-ann")))?; // runs once
    }
    mails.send(TypedRecord::new(&mail("Reminder")).job(&JobOptions::new().delay(Duration::from_secs(3))))?;
    mails.send(TypedRecord::new(&mail("Your code")).job(&JobOptions::new().priority(10)))?;

    let stop = StopHandle::new();
    let on_signal = stop.clone();
    ctrlc::set_handler(move || on_signal.stop())?;
    queue.worker(Json).concurrency(4).until(&stop).run(|mail: Job<Mail>| {
        if mail.subject == "Welcome" && mail.delivery_count() == 1 {
            anyhow::bail!("the mail server is busy"); // retried with backoff; a dead letter after 25 failures
        }
        println!("{} to {}, attempt {}", mail.subject, mail.to, mail.delivery_count());
        anyhow::Ok(())
    })?;
    Ok(broker.close(Duration::from_secs(5))?)
}
