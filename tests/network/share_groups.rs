//! Tests of the `headwater` commands on a share group.

use headwater::{Broker, Record};
use serde_json::{Value, json};

use crate::cli::run;
use crate::client::Client;
use crate::support::{TEST_TIMEOUT, directory, wait_until};

/// Writes three jobs to the topic `t`, and finishes all but the first in the queue `g`.
fn leave_first_job(broker: &Broker) {
    let mut producer = broker.topic("t").create().expect("a topic").producer().expect("a producer");
    for _ in 0..3 {
        producer.produce(Record::new("job")).expect("sent");
    }
    let queue = broker.queue("g").topic("t").build().expect("a queue");
    let [_first, second, third] =
        [(); 3].map(|()| queue.take(TEST_TIMEOUT).expect("the queue is open").expect("a job"));
    second.ack().expect("acknowledged");
    third.ack().expect("acknowledged");
}

/// Sends ShareGroupHeartbeat v1 for a member of `g` that subscribes to `t`, and returns the error code.
fn heartbeat(client: &mut Client, member: u8, epoch: i32) -> i16 {
    let body = [&[0, 2, b'g', 2, member][..], &epoch.to_be_bytes(), &[0, 2, 2, b't', 0]].concat();
    client.send(76, 1, 1, &body);
    i16::from_be_bytes(client.receive().1[5..7].try_into().expect("two bytes"))
}

#[test]
fn share_group_is_listed_described_and_reset_on_a_broker() {
    let broker = Broker::in_memory().unwrap();
    leave_first_job(&broker);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let address = port.addr().to_string();
    let groups = |line: &str| run(&format!("groups {line} --json --broker {address}").split(' ').collect::<Vec<_>>());
    let row = |line: &str| {
        let (code, out, errors) = groups(line);
        assert_eq!(code, 0, "{line}: {errors}");
        serde_json::from_str::<Value>(&out).unwrap()
    };
    assert_eq!(row("list")["type"], "consumer");

    let mut client = Client::connect(port.addr());
    assert_eq!([b'a', b'b'].map(|member| heartbeat(&mut client, member, 0)), [0, 0]);
    assert_eq!(row("list"), json!({"group": "g", "state": "stable", "members": 2, "type": "share"}));
    wait_until("the lag of one job", || row("describe g")["lag"] == 1);
    let described = row("describe g");
    assert_eq!((&described["committed"], &described["members"]), (&json!(0), &json!(["a", "b"])));
    let (code, _, errors) = groups("reset g --to 1");
    assert!(code != 0 && errors.contains("group_not_empty"), "{errors}");
    assert_eq!(broker.group("g").delete().unwrap_err().kind(), "group_not_empty");

    assert_eq!([b'a', b'b'].map(|member| heartbeat(&mut client, member, -1)), [0, 0]);
    let reset = row("reset g --to 1");
    assert_eq!((&reset["committed"], &reset["lag"]), (&json!(1), &json!(2)));
    assert_eq!(groups("delete g").0, 0);

    // Resetting a plain queue does not make it a share group.
    drop(broker.queue("g").topic("t").build().unwrap());
    assert_eq!(row("reset g --to 2 --topic t")["committed"], 2);
    assert_eq!(row("list")["type"], "consumer");
}

#[test]
fn consume_on_a_directory_refuses_a_share_group_until_it_is_deleted() {
    let dir = directory();
    let data = dir.path().join("data");
    let broker = Broker::builder().data_dir(&data).open().unwrap();
    leave_first_job(&broker);
    drop(broker.consumer("g", headwater::Start::Earliest).topics(["t"]).build().expect("a plain queue's name is free"));
    let port = broker.listen("127.0.0.1:0").unwrap();
    assert_eq!(heartbeat(&mut Client::connect(port.addr()), b'a', 0), 0);
    port.close(TEST_TIMEOUT).unwrap();
    broker.close(TEST_TIMEOUT).unwrap();

    let headwater = |line: &str| run(&line.split(' ').chain(["--dir", data.to_str().unwrap()]).collect::<Vec<_>>());
    let (code, out, errors) = headwater("consume t --group g");
    assert!(code != 0 && out.is_empty() && errors.contains("it is a share group"), "{code}: {out}{errors}");
    assert!(headwater("groups describe g --json").1.contains("\"committed\":0"));
    assert!(headwater("groups reset g --to 1 --json").1.contains("\"committed\":1"));
    assert!(headwater("groups list --json").1.contains("\"type\":\"share\""));
    assert_eq!(headwater("groups delete g").0, 0);
    assert_eq!(headwater("consume t --group g").0, 0);
}
