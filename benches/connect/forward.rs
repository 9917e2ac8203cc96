//! The Kafka sink beside librdkafka (`kcat`). Both read the same records from the page cache, and send them to the same
//! broker with `acks=all` and idempotence. `FORWARD_ROWS` sets the number of records.

use std::io::{BufWriter, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use headwater::connect::kafka::{Compression, KafkaConfig, KafkaSink};
use headwater::{Broker, Record, Start};

use crate::rounds::{compare, setting};

const TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn run() {
    if Command::new("kcat").arg("-V").output().is_err() {
        return eprintln!("forward: skipped, because kcat is not installed");
    }
    let (directory, rows) = (tempfile::tempdir().expect("a directory"), setting("FORWARD_ROWS", 2_000_000));
    let [gateway, hub] = ["gateway", "hub"].map(|name| Broker::open(directory.path().join(name)).expect("a broker"));
    let (port, file) = (hub.listen("127.0.0.1:0").expect("a listener"), directory.path().join("records"));
    fill(&gateway, &file, rows);
    let measure = |send: &dyn Fn()| {
        let topic = hub.topic("readings").create().expect("a topic");
        let start = Instant::now();
        send();
        let took = start.elapsed();
        assert_eq!(topic.offsets(0).expect("a partition"), 0..rows);
        hub.delete_topic("readings").expect("deleted");
        took
    };
    // The header `hw-via` adds 52 bytes to each record, which kcat does not send.
    for (name, codec, via_header) in
        [("none", Compression::None, true), ("none", Compression::None, false), ("lz4", Compression::Lz4, true)]
    {
        let sink = || {
            let sink = KafkaSink::new(KafkaConfig::new([port.addr()])).compression(codec).via_header(via_header);
            gateway.sink("hub", Start::Earliest, sink).topics(["readings"])
        };
        let ours = || {
            let took = measure(&|| {
                let pipeline = sink().start().expect("started");
                pipeline.wait_until_caught_up(TIMEOUT).expect("forwarded");
                pipeline.stop(TIMEOUT).expect("stopped");
            });
            sink().drop_pipeline().expect("dropped");
            took
        };
        let peer = || measure(&|| kcat(port.addr(), name, &file));
        compare(
            &format!("Forwarding, compression {name}, `via_header` {via_header} / librdkafka"),
            0.9,
            rows,
            ours,
            peer,
        );
    }
}

/// Writes the same records, of about 130 bytes, to the gateway's topic and to a file for kcat.
fn fill(gateway: &Broker, file: &Path, rows: u64) {
    let mut producer = gateway.topic("readings").create().and_then(|topic| topic.producer()).expect("a producer");
    let mut file = BufWriter::new(std::fs::File::create(file).expect("a file"));
    let reading = |n: u64| {
        let (noise, time) = (n.wrapping_mul(0x9e37_79b9_7f4a_7c15), 1_800_000_000_000 + n);
        let (sensor, celsius) = (noise % 1000, (noise >> 40) % 10_000);
        let value = format!(
            r#"{{"sensor":{sensor},"time":{time},"celsius":{:.2},"status":"running","site":"plant-7","trace":"{noise:016x}"}}"#,
            celsius as f64 / 100.0
        );
        (format!("sensor-{sensor}"), value)
    };
    for first in (0..rows).step_by(5000) {
        let readings: Vec<_> = (first..rows.min(first + 5000)).map(reading).collect();
        let records: Vec<_> = readings.iter().map(|(key, value)| Record::new(value).key(key)).collect();
        producer.send_batch(&records).expect("stored");
        readings.iter().for_each(|(key, value)| writeln!(file, "{key}|{value}").expect("written"));
    }
    file.into_inner().expect("flushed").sync_all().expect("synced");
}

fn kcat(broker: SocketAddr, codec: &str, file: &Path) {
    let mut command = Command::new("kcat");
    command.args(["-P", "-b", &broker.to_string(), "-t", "readings", "-K", "|", "-z", codec]);
    for setting in ["acks=all", "enable.idempotence=true", "linger.ms=20", "queue.buffering.max.messages=1000000"] {
        command.args(["-X", setting]);
    }
    assert!(command.arg("-l").arg(file).status().expect("kcat runs").success());
}
