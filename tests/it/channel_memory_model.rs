//! A seeded model of a channel that keeps values in memory first.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use headwater::OnFull;
use headwater::channel::{self, Received, SendError};
use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};

use crate::channel_memory_first::{AGE, BACKOFF, after_kill, lines, numbers, with_clock};
use crate::support::close;

/// A single receiver must always get the oldest value that it neither holds nor has acked.
#[test]
fn channel_agrees_with_a_model_through_switches_stops_and_kills() -> Result<()> {
    (0..12).try_for_each(|seed| run_model(seed).with_context(|| format!("seed {seed}")))
}

fn run_model(seed: u64) -> Result<()> {
    // The larger values make several runs in memory, and fill segments, which a failing disk cannot create.
    let scale = if seed.is_multiple_of(2) { 1 } else { 60 };
    let limit = 400 * scale;
    let mut state = seed;
    let mut random = |below: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % below
    };
    let mut fs = Simulated::new(seed);
    // Each unacked value by its number, with the time of its send.
    let (mut unacked, mut sent, mut now) = (std::collections::BTreeMap::<usize, Duration>::new(), 0, Duration::ZERO);
    let value = |number: usize| {
        format!("{number:<width$}", width = if number % 41 == 40 { limit } else { 4 + number % 30 * scale })
    };
    for _run in 0..4 {
        let (broker, clock) = with_clock(&fs)?;
        let (sender, receiver) = lines(&broker, limit).on_full(OnFull::Reject).open()?;
        let mut held = Vec::<(Vec<usize>, channel::Receipt)>::new();
        for step in 0..90 {
            let mut wait = Duration::ZERO;
            let is_failing = seed % 4 == 3 && (30..70).contains(&step);
            fs.heal();
            if is_failing {
                fs.fail(Fault::forever(FaultKind::Enospc).only(OpKind::Create));
            }
            match random(10) {
                0..3 => {
                    let end = sent + 1 + random(8);
                    let mut values = (sent..end).map(value).collect();
                    match sender.send_batch(&mut values) {
                        Err(SendError::Full(())) if seed % 4 == 3 => {}
                        result => result?,
                    }
                    unacked.extend((sent..end - values.len()).map(|number| (number, now)));
                    sent = end - values.len();
                }
                3..6 => {
                    let taken = BTreeSet::from_iter(held.iter().flat_map(|(numbers, _)| numbers));
                    let free = Vec::from_iter(unacked.keys().filter(|number| !taken.contains(number)).copied());
                    let batch = receiver.recv_batch_timeout(1 + random(2) * random(9), Duration::ZERO)?;
                    let batch = batch.map(Received::into_parts);
                    let got = numbers(batch.as_ref().map_or(&[], |(values, _)| values))?;
                    anyhow::ensure!(
                        free.starts_with(&got) && got.is_empty() == free.is_empty(),
                        "got {got:?} of {free:?}"
                    );
                    held.extend(batch.map(|(_, receipt)| (got, receipt)));
                }
                6..9 if !held.is_empty() => {
                    let (mut numbers, mut receipt) = held.swap_remove(random(held.len()));
                    let at = random(numbers.len() + 2).min(numbers.len());
                    let rest = (numbers.split_off(at), receipt.split_off(at));
                    receipt.ack()?;
                    unacked.retain(|number, _| !numbers.contains(number));
                    if random(3) == 0 {
                        wait = BACKOFF;
                    } else if !rest.0.is_empty() {
                        held.push(rest);
                    }
                }
                9 if random(4) == 0 && !is_failing => sender.flush()?,
                _ => wait = AGE / 3,
            }
            clock.advance(wait);
            now += wait;
            let backlog = receiver.backlog()?;
            anyhow::ensure!(backlog.in_memory.values + backlog.on_disk.values == unacked.len() as u64, "{backlog:?}");
        }
        if random(2) == 0 {
            drop((sender, receiver, held));
            close(broker);
            continue;
        }
        let kept = numbers(&after_kill(&fs)?)?;
        fs = fs.kill();
        let lost = unacked.split_off(&kept.last().map_or(0, |last| last + 1));
        anyhow::ensure!(unacked.keys().eq(&kept), "kept {kept:?} of {unacked:?}");
        let lost_bytes: usize = lost.keys().map(|number| value(*number).len() + 16).sum();
        anyhow::ensure!(lost_bytes <= limit && lost.values().all(|at| now - *at < AGE), "lost {lost:?} at {now:?}");
    }
    Ok(())
}
