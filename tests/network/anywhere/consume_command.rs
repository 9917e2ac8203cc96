//! `headwater consume --broker` while the topics change under it, and `produce --broker` with an invalid job.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use anyhow::Result;
use headwater::Record;

use super::Site;
use super::positions::Restorable;
use super::proxy::Proxy;
use crate::cli::{decode_output, program, run};
use crate::support::join_thread;

/// Runs the command, and calls `change` after `lines` of its output. Returns the exit code, the later lines and stderr.
fn consume(words: &str, lines: usize, change: impl FnOnce() -> Result<()>) -> Result<(i32, Vec<String>, String)> {
    let mut command = program(&Vec::from_iter(["consume"].into_iter().chain(words.split(' '))));
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut out = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    assert_eq!(out.by_ref().take(lines).count(), lines);
    change()?;
    let later = join_thread("the output", std::thread::spawn(|| out.collect::<Result<_, _>>()))?;
    let (code, _, errors) = decode_output(&child.wait_with_output()?);
    Ok((code, later, errors))
}

/// Sends more than the command reads ahead while its output blocks.
fn add_backlog(topic: &headwater::Topic) -> Result<()> {
    topic.producer()?.send_batch(&vec![Record::new(&[b'x'; 10_000]); 1500])?;
    Ok(())
}

#[test]
fn following_goes_back_to_where_a_restored_log_differs() -> Result<()> {
    // From offset 200, the command starts at the end of `t`. The record of `u` shows that it has started.
    for (from, lines) in [(0, 401), (200, 1)] {
        let (mut server, remote) = Restorable::start_with(|remote| {
            Ok(remote.topic("u").create()?.producer()?.send_batch(&vec![Record::new("u"); 201]).map(drop)?)
        })?;
        drop(remote);
        let words = format!("t u --from {from} -n {} --timeout-ms 30000 --broker {}", lines + 150, server.address);
        let (code, later, errors) = consume(&words, lines, || server.restore(150).map(drop))?;
        assert!(
            code == 0 && later == ["new"; 150] && errors.contains("100..200"),
            "{from}: {} lines, {errors}",
            later.len()
        );
    }
    Ok(())
}

#[test]
fn read_up_to_an_end_fails_if_the_log_is_restored() -> Result<()> {
    let (mut server, remote) = Restorable::start()?;
    add_backlog(&remote.topic("t").open()?)?;
    let (code, _, errors) = consume(&format!("t --broker {}", server.address), 201, || server.restore(0).map(drop))?;
    assert!(code == 1 && errors.contains("t-0 lost the records 100.."), "{code}: {errors}");
    Ok(())
}

#[test]
fn read_up_to_an_end_fails_if_a_restore_loses_records_ahead_of_it() -> Result<()> {
    let (mut server, remote) = Restorable::start_with(|remote| add_backlog(&remote.topic("t").open()?))?;
    drop(remote);
    let (code, _, errors) = consume(&format!("t --broker {}", server.address), 1, || server.restore(0).map(drop))?;
    assert!(code == 1 && errors.contains("t-0 lost the records 1600..1700"), "{code}: {errors}");
    Ok(())
}

#[test]
fn read_fails_if_one_of_its_topics_is_created_again() -> Result<()> {
    let site = Site::single();
    add_backlog(&site.server.topic("t").create()?)?;
    site.server.topic("u").create()?;
    let recreate = || Ok(site.server.delete_topic("t").and_then(|()| site.server.topic("t").create()).map(drop)?);
    let (code, _, errors) = consume(&format!("t u --broker {}", site.addresses[0]), 1, recreate)?;
    assert!(code == 3 && errors.contains("deleted"), "{code}: {errors}");
    Ok(())
}

#[test]
fn partition_without_a_leader_keeps_no_command_from_the_others() -> Result<()> {
    let site = Site::single();
    site.server.topic("t").partitions(78).create()?.producer()?.produce(Record::new("healthy").partition(0))?;
    site.server.topic("u").create()?;
    let proxy = Proxy::start(site.addresses[0])?;
    let address = proxy.address.to_string();
    let command = |words: &str| run(&Vec::from_iter(words.split(' ').chain(["--broker", &address])));
    let leader =
        serde_json::from_str::<serde_json::Value>(&command("topics describe u --json").1)?["partitions"][0]["leader"]
            .as_u64();
    // Partition 77 gets LEADER_NOT_AVAILABLE in ListOffsets, and the leader -1 in Metadata.
    let entry = |fields: [u8; 4]| [[0, 0, 0, 77], fields].concat();
    let leader = u32::try_from(leader.expect("a leader"))?.to_be_bytes();
    proxy.set(|state| {
        state.replaces = vec![(entry([0, 0, 255, 255]), entry([0, 5, 255, 255])), (entry(leader), entry([255; 4]))]
    });
    assert_eq!(command("consume t -p 0"), (0, "healthy\n".into(), String::new()));
    std::thread::scope(|scope| {
        let commands =
            [("consume t", "healthy", "t-77"), ("topics list --json", r#""records":null"#, "topics describe t")];
        for (words, expected, advice) in commands {
            scope.spawn(move || {
                let (code, out, errors) = command(words);
                assert!(
                    code == 6 && out.contains(expected) && errors.contains(advice),
                    "{words}: {code}: {out}{errors}"
                );
            });
        }
    });
    Ok(())
}

#[test]
fn job_with_an_empty_id_is_not_produced() -> Result<()> {
    let site = Site::single();
    let topic = site.server.topic("t").create()?;
    let broker = site.addresses[0].to_string();
    let (code, _, errors) =
        decode_output(&program(&["produce", "t", "v", "-H", "headwater.job.id=", "-b", &broker]).output()?);
    assert!(code != 0 && errors.contains("ID must not be empty"), "{code}: {errors}");
    assert_eq!(topic.offsets(0)?, 0..0);
    Ok(())
}
