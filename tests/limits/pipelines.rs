//! The settings of pipelines and connectors.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Result, ensure};
use headwater::connect::files::{FileSink, S3Bucket};
use headwater::connect::http::HttpSink;
use headwater::connect::kafka::{KafkaConfig, KafkaSink};
use headwater::connect::postgres::{PostgresConfig, PostgresSource};
use headwater::connect::sqlite::{SqliteSink, SqliteSource};
use headwater::connect::tail::{TailFormat, TailSource};
use headwater::connect::verify::{Verdict, Verifier, wait_until_delivered};
use headwater::connect::{
    Checkpoint, ConnectorError, Context, Emitter, Pipeline, Secret, Sink, Source, SourceBuilder, SourcePosition,
};
use headwater::{Broker, Record, Start};

use crate::process::{PATIENCE, until_idle};
use crate::table::Expect::{Fails, MayFail, Works};
use crate::table::{Level, Value, check, row};
use crate::workload::{Mode, Site};

/// A source that calls its function and emits one record.
struct Once<F>(Option<F>);

impl<F: FnOnce(&mut Emitter<'_>) -> Result<(), ConnectorError> + Send> Source for Once<F> {
    fn open(&mut self, _: &Context, _: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        Ok(())
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        let Some(first) = self.0.take() else {
            out.context().wait(wait);
            return Ok(None);
        };
        first(out)?;
        out.emit(SourcePosition { stream: 0, at: 0 }, Record::new("v"))?;
        Ok(Some(Checkpoint(vec![1])))
    }
}

fn finish(broker: &Broker, pipeline: &Pipeline) -> Result<()> {
    pipeline.wait_until_caught_up(PATIENCE)?;
    until_idle();
    ensure!(broker.snapshot()?.to_prometheus().contains("pipeline=\"p\""));
    Ok(pipeline.stop(PATIENCE)?)
}

fn source(source: impl Source + 'static, set: impl FnOnce(SourceBuilder) -> SourceBuilder, records: u64) -> Result<()> {
    let broker = Broker::in_memory()?;
    let topic = broker.topic("p").create()?;
    finish(&broker, &set(broker.source("p", source)).start()?)?;
    ensure!(topic.offsets(0)? == (0..records), "the topic has {:?}", topic.offsets(0));
    Ok(())
}

fn once(first: impl FnOnce(&mut Emitter<'_>) -> Result<(), ConnectorError> + Send + 'static) -> impl Source {
    Once(Some(first))
}

fn tail(set: impl FnOnce(TailSource) -> TailSource, records: u64) -> Result<()> {
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("in.csv"), "a,b\n1,2\n")?;
    source(set(TailSource::new([dir.path().join("in.csv")])), |it| it, records)
}

fn sink(sink: impl Sink + 'static) -> Result<()> {
    Site::run(Mode::Embedded, |site, _| {
        finish(&site.broker, &site.broker.sink("p", Start::Earliest, sink).topics(["t"]).start()?)
    })
}

/// Verifies a copy that has lost its row. Without time to rule out lag, that may stay undecided.
fn verify(timeout: Duration) -> Result<()> {
    let (dir, broker) = (tempfile::tempdir()?, Broker::in_memory()?);
    let (shop, copy) = (dir.path().join("shop"), dir.path().join("copy"));
    rusqlite::Connection::open(&shop)?
        .execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)")?;
    let (source, sink) = (SqliteSource::new(&shop).tables(["t"]), SqliteSink::new(&copy));
    let verifier = Verifier::new("p", &source, &sink);
    let source = broker.source("p", source).start()?;
    let sink = broker.sink("s", Start::Earliest, sink).topics(["p"]).start()?;
    wait_until_delivered(&source, &sink, PATIENCE)?;
    rusqlite::Connection::open(&copy)?.execute_batch("DELETE FROM t")?;
    let mut verifier = verifier.remote_pipelines(move |left| wait_until_delivered(&source, &sink, left));
    let table = verifier.tables()?.remove(0);
    let verdict = verifier.verify(&table, timeout).verdict;
    ensure!(verdict == Verdict::Different || timeout.is_zero() && verdict == Verdict::Undecided, "{verdict:?}");
    let leftovers = verifier.leftovers("s", timeout)?.len();
    ensure!(leftovers == 0, "{leftovers} left-over tables");
    Ok(())
}

fn files(set: impl FnOnce(FileSink) -> FileSink) -> Result<()> {
    let dir = tempfile::tempdir()?;
    sink(set(FileSink::directory(dir.path())))
}

/// Starts a server that accepts every upload and has nothing to read, and returns its URL.
fn web_server() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let lines = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head: Vec<_> = lines.map(|line| line.to_lowercase()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let is_upload = head.first().is_some_and(|line| line.starts_with('p'));
            let is_get = head.first().is_some_and(|line| line.starts_with("get"));
            let status = if is_upload { "200 OK" } else { "404 Not Found" };
            let body = if is_get { "<Error><Code>NoSuchKey</Code></Error>" } else { "" };
            // The client may have given up, which the row then reports.
            let _ = std::io::copy(&mut reader.take(length.unwrap_or(0)), &mut std::io::sink());
            let _ = write!(
                &stream,
                "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
                body.len()
            );
        }
    });
    Ok(url)
}

fn http(set: impl FnOnce(HttpSink) -> HttpSink) -> Result<()> {
    sink(set(HttpSink::new(web_server()?)))
}

#[test]
#[rustfmt::skip]
fn pipeline_settings() {
    check(&[
        row("SourceBuilder::linger", Works, Works, |v| source(once(|_| Ok(())), |s| s.linger(v), 1)),
        row("SourceBuilder::alert_on_retained_bytes, Context::set_retained_bytes, Context::set_lag", Works, Works, |v| {
            let report = move |out: &mut Emitter<'_>| {
                out.context().set_retained_bytes(v);
                out.context().set_lag(v);
                Ok(())
            };
            source(once(report), |s| s.alert_on_retained_bytes(v), 1)
        }),
        row("Emitter::ensure_topic", Fails("partitions"), Fails("partitions"), |v| source(once(move |out| out.ensure_topic("new", v)), |s| s, 1)),
        row("Context::wait, ConnectorError::after, Pipeline::stop", MayFail("stopping the pipeline"), Works, |v| {
            let broker = Broker::in_memory()?;
            let waits = once(move |out| {
                out.context().wait(v);
                Ok(())
            });
            let retries = once(move |_| Err(ConnectorError::Retry { after: Some(v), reason: "busy".into() }));
            let pipelines = [broker.source("waits", waits).start()?, broker.source("retries", retries).start()?];
            until_idle();
            Ok(pipelines.iter().try_for_each(|pipeline| pipeline.stop(v))?)
        }),
        row("Pipeline::wait_until_caught_up", MayFail("has not caught up"), Works, |v| {
            let broker = Broker::in_memory()?;
            Ok(broker.source("p", once(|_| Ok(()))).start()?.wait_until_caught_up(v)?)
        }),
        row("Verifier::verify, Verifier::leftovers, Verifier::remote_pipelines, verify ::wait_until_delivered", Works, Works, verify),
        row("TailSource::skip_rows", Works, Works, |level| {
            tail(|t| t.format(TailFormat::Csv).skip_rows(Value::at(level)), u64::from(level == Level::Zero))
        }),
        row("TailSource::max_line_bytes", Fails("max_line_bytes"), Fails("max_line_bytes"), |v| tail(|t| t.max_line_bytes(v), 2)),
        row("TailSource::max_open_files", Works, Works, |v| tail(|t| t.max_open_files(v), 2)),
        row("TailSource::rotation_wait", Works, Works, |v| tail(|t| t.rotation_wait(v), 2)),
        row("TailSource::last_line_wait, TailSource::observe_syncs", Works, Works, |v| tail(|t| t.last_line_wait(v).observe_syncs(|_, _| {}), 2)),
        row("TailSource::multiline_wait", Works, Works, |v| tail(|t| t.multiline_wait(v), 2)),
        row("HttpSink::batch_wait", Works, Works, |v| http(|h| h.batch_wait(v))),
        row("Pipeline::pause", MayFail("paus"), Works, |v| {
            let broker = Broker::in_memory()?;
            Ok(broker.source("p", once(|_| Ok(()))).start()?.pause(v)?)
        }),
        row("FileSink::flush_interval", Works, Works, |v| files(|f| f.flush_interval(v))),
        row("FileSink::max_file_bytes", Fails("max_file_bytes"), Fails("max_file_bytes"), |v| files(|f| f.max_file_bytes(v))),
        row("FileSink::max_buffer_bytes", Fails("max_buffer_bytes"), Works, |v| files(|f| f.max_buffer_bytes(v))),
        row("S3Bucket::timeout", Fails("timeout"), Works, |v| {
            sink(FileSink::s3(S3Bucket::new(web_server()?, "bucket", Secret::new("a"), Secret::new("b")).timeout(v)))
        }),
        row("HttpSink::batch_records", Fails("batch_records"), Works, |v| http(|h| h.batch_records(v))),
        row("HttpSink::batch_bytes", Fails("batch_bytes"), Works, |v| http(|h| h.batch_bytes(v))),
        row("HttpSink::max_in_flight", Fails("max_in_flight"), Fails("max_in_flight"), |v| http(|h| h.max_in_flight(v))),
        row("HttpSink::timeout", Fails("timeout"), Works, |v| http(|h| h.timeout(v))),
        row("HttpSink::bad_record_statuses", Fails("bad_record_statuses"), Fails("bad_record_statuses"), |v| http(|h| h.bad_record_statuses([v]))),
        row("KafkaConfig::timeout", Fails("timeout"), Fails("timeout"), |v| {
            let target = Broker::in_memory()?;
            let listener = target.listen("127.0.0.1:0")?;
            sink(KafkaSink::new(KafkaConfig::new([listener.addr()]).timeout(v)))
        }),
        row("KafkaSink::replication_factor", Fails("replication.factor"), Fails("replication.factor"), |v| {
            Ok(KafkaSink::new(KafkaConfig::new(["127.0.0.1:1"])).replication_factor(v).validate()?)
        }),
        row("PostgresSource::timeout", Fails("timeout"), Fails("timeout"), |v| {
            Ok(PostgresSource::new(PostgresConfig::new("postgres://ann@127.0.0.1/shop")).tables(["t"]).timeout(v).validate()?)
        }),
    ]);
}
