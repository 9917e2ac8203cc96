//! Tests of the messages of worker sessions.

use super::support::Connection;
use crate::broker::Broker;
use crate::wire::native::queue::{Beat, WorkerOperation, WorkerReply, WorkerRequest, WorkerSettings};
use crate::wire::native::{NativeRequest, encode};
use crate::wire::protocol::messages::native::{NativeApiRequest, NativeApiResponse};

/// A node that was paused reports the end of a connection long after the client has gone on through another.
#[test]
fn session_ends_only_with_the_connection_of_its_latest_heartbeats() {
    let broker = Broker::in_memory().expect("a broker");
    broker.topic("t").create().expect("a topic");
    let listener = broker.listen("127.0.0.1:0").expect("a listener");
    let settings = WorkerSettings::new(&broker.queue("q").topic("t").settings().expect("valid settings"));
    let mut connection = Connection::to(listener.addr());
    let mut ask = |operation| {
        let request =
            encode(&NativeRequest::Queue(WorkerRequest { queue: "q".into(), settings: settings.clone(), operation }));
        let response: NativeApiResponse<'_> =
            connection.ask(&NativeApiRequest { request: request.into(), ..Default::default() }, 1);
        postcard::from_bytes::<WorkerReply>(&response.reply).expect("a reply")
    };
    let WorkerReply::Opened(session) =
        ask(WorkerOperation::Open { client: 1, is_node: false, is_channel: false, handle: None })
    else {
        panic!("no session");
    };
    let heartbeat = |generation| WorkerOperation::Heartbeat { session, generation, beat: Beat::default() };
    ask(heartbeat(1));
    // The paused node forwards an old heartbeat too.
    ask(heartbeat(0));
    ask(WorkerOperation::Disconnected { session, generation: 0 });
    assert!(matches!(ask(heartbeat(1)), WorkerReply::Alive { .. }));
    ask(WorkerOperation::Disconnected { session, generation: 1 });
    assert!(matches!(ask(heartbeat(1)), WorkerReply::Lost { .. }));
}
