//! Deleting records and committed offsets, and choosing the broker with a variable.

use headwater::{Broker, Start};

use crate::support::{decode_output, directory, on_both, program, run};

type Run<'a> = &'a dyn Fn(&[&str]) -> (i32, String, String);

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn stdout(run: Run<'_>, line: &str) -> String {
    let (code, out, errors) = run(&words(line));
    assert_eq!(code, 0, "{line}: {errors}");
    out
}

/// Creates `t`, with `a`, `b` and `c` in partition 0 and `x` in partition 1.
fn fill(run: Run<'_>) {
    stdout(run, "topics create t --partitions 2");
    for line in ["produce t a -p 0", "produce t b -p 0", "produce t c -p 0", "produce t x -p 1"] {
        stdout(run, line);
    }
}

#[test]
fn records_before_a_position_are_deleted() {
    on_both(|run| {
        fill(run);
        let (code, _, errors) = run(&words("topics delete-records t --before 2"));
        assert!(code == 1 && errors.contains("beyond the end 1 of t-1"), "{errors}");
        assert_eq!(run(&words("topics delete-records t --before 1 -p 2")).0, 3);
        assert_eq!(stdout(run, "consume t -p 0"), "a\nb\nc\n");

        let deleted = stdout(run, "topics delete-records t --before 2 -p 0 --json");
        assert_eq!(deleted, "{\"topic\":\"t\",\"partition\":0,\"first\":2,\"deleted\":2}\n");
        assert_eq!(
            stdout(run, "topics delete-records t --before 1 -p 0"),
            "t-0 starts at offset 2; offsets deleted: 0\n"
        );
        stdout(run, "topics delete-records t --before -1h");
        assert_eq!(stdout(run, "consume t -p 0") + &stdout(run, "consume t -p 1"), "c\nx\n");
        stdout(run, "topic trim-prefix t --offset end");
        assert_eq!(stdout(run, "consume t"), "");
    });
}

#[test]
fn group_loses_only_the_chosen_offsets() {
    on_both(|run| {
        fill(run);
        stdout(run, "groups reset g --topic t --to latest");
        let deleted = stdout(run, "groups delete-offsets g --topic t -p 1 --json");
        assert_eq!(deleted, "{\"group\":\"g\",\"topic\":\"t\",\"partition\":1,\"committed\":1}\n");
        assert_eq!(run(&words("groups delete-offsets g --topic t -p 1")).0, 3);
        assert_eq!(stdout(run, "consume t --group g"), "x\n");
    });
}

#[test]
fn offsets_of_a_topic_that_the_group_reads_are_kept() {
    let broker = Broker::in_memory().expect("a broker");
    let listener = broker.listen("127.0.0.1:0").expect("a listener");
    let address = listener.addr().to_string();
    let run: Run<'_> = &|arguments| run(&[arguments, &["-b", &address]].concat());
    fill(run);
    stdout(run, "groups reset g --topic t --to latest");
    let _member = broker.consumer("g", Start::Earliest).topics(["t"]).build().expect("a consumer");
    let (code, _, errors) = run(&words("groups delete-offsets g --topic t"));
    assert!(code == 4 && errors.contains("close them first"), "{code}: {errors}");
    assert_eq!(broker.group("g").offsets().expect("the offsets").len(), 2);
}

#[test]
fn records_of_a_compacted_topic_are_kept() {
    on_both(|run| {
        stdout(run, "topics create t --set cleanup.policy=compact");
        stdout(run, "produce t v -k k");
        let (code, _, errors) = run(&words("topics delete-records t --before latest"));
        assert!(code == 2 && errors.contains("cleanup.policy=compact"), "{code}: {errors}");
        assert_eq!(stdout(run, "consume t"), "v\n");
    });
}

#[test]
fn offsets_of_a_queue_are_kept() {
    let dir = directory();
    let data = dir.path().to_str().expect("the path is UTF-8");
    let run: Run<'_> = &|arguments| run(&[arguments, &["--dir", data]].concat());
    fill(run);
    let broker = Broker::open(dir.path()).expect("a broker");
    drop(broker.queue("q").topic("t").build().expect("a queue"));
    broker.close(std::time::Duration::from_secs(60)).expect("closed");
    let (code, _, errors) = run(&words("groups delete-offsets q --topic t"));
    assert!(code == 4 && errors.contains("is a queue"), "{code}: {errors}");
}

#[test]
fn variable_names_the_broker_unless_the_arguments_name_a_target() {
    let (broker, dir) = (Broker::in_memory().expect("a broker"), directory());
    let listener = broker.listen("127.0.0.1:0").expect("a listener");
    let address = listener.addr().to_string();
    let with = |value: &str, line: &str| {
        let output = program(&words(line)).env("HEADWATER_BROKER", value).current_dir(dir.path()).output();
        decode_output(&output.expect("run headwater"))
    };
    assert_eq!(with(&address, "topics create remote").0, 0);
    assert_eq!(with(&address, "produce remote -- -v").0, 0);
    assert_eq!(with(&address, "consume remote").1, "-v\n");
    assert_eq!(with(&address, "cluster status").0, 0);
    assert_eq!(with(&address, "--dir data topics create local").0, 0);
    assert_eq!(with(&address, "verify").0, 0, "a command without --broker ignores the variable");
    assert_eq!(broker.topics().expect("known").iter().filter(|it| !it.is_internal()).count(), 1);
    assert!(with("", "topics").1.contains("local"));
    assert!(with("9092", &format!("topics -b {address}")).1.contains("remote"));
    let (code, _, errors) = with("9092", "topics");
    assert!(code == 2 && errors.contains("HEADWATER_BROKER: invalid broker address"), "{errors}");
}
