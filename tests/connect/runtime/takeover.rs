//! Pipelines in a cluster: one node runs each, and another takes over.

use headwater::connect::{Pipeline, PipelineState};
use headwater::{Broker, ClusterConfig, Start};

use super::fakes::{FakeSink, FakeSource, record};
use crate::ports;
use crate::support::{LONG, until};

#[test]
fn another_node_takes_over_without_loss_or_duplicates() {
    let seeds = ports::addresses(3);
    let open = |(at, address): (usize, &String)| {
        let cluster = ClusterConfig::new(format!("n{at}"), address).seeds(&seeds).bootstrap_expect(3).shards(1);
        Broker::builder().in_memory().cluster(cluster.insecure()).open().expect("a node")
    };
    let mut nodes: Vec<_> = seeds.iter().enumerate().map(open).collect();
    let (source, sink) = (FakeSource::of(0..100), FakeSink::default());
    let start = |node: &Broker| {
        let writing = node.sink("out", Start::Earliest, sink.clone()).topics(["in"]).start().expect("started");
        [node.source("in", source.clone()).start().expect("started"), writing]
    };
    let mut pipelines = vec![start(&nodes[0])];
    until("the first records", || sink.values().len() >= 100);
    pipelines.extend(nodes[1..].iter().map(start));
    let count =
        |pipelines: &[[Pipeline; 2]], state| pipelines.iter().flatten().filter(|it| it.status().state == state).count();
    until("two nodes to stand by", || count(&pipelines, PipelineState::Standby) == 4);

    source.upstream().streams[0].extend((100..1000).map(record));
    until("more records", || sink.values().len() > 100);
    // Without any time to drain, the node's pipelines end wherever they are.
    let _ = nodes.remove(0).close(std::time::Duration::ZERO);
    source.upstream().streams[0].extend((1000..1100).map(record));
    until("the takeover", || sink.values().last().is_some_and(|last| last == "1099"));
    assert_eq!(sink.values(), (0..1100).map(|number| number.to_string()).collect::<Vec<_>>());
    until("one node to stand by", || count(&pipelines[1..], PipelineState::Standby) == 2);

    pipelines.iter().flatten().for_each(|pipeline| pipeline.stop(LONG).expect("stopped"));
    assert!(nodes[1].forget_pipeline("out").expect("forgotten"));
    assert_eq!(nodes[1].stored_pipelines().expect("listed").len(), 1);
}

#[test]
fn another_node_takes_over_from_one_that_has_left_and_keeps_running() {
    let seeds = ports::addresses(2);
    let open = |(at, address): (usize, &String)| {
        let cluster = ClusterConfig::new(format!("n{at}"), address).seeds(&seeds).bootstrap_expect(2).shards(1);
        Broker::builder().in_memory().cluster(cluster.insecure()).open().expect("a node")
    };
    let nodes: Vec<_> = seeds.iter().enumerate().map(open).collect();
    let (source, sink) = (FakeSource::of(0..10), FakeSink::default());
    let start = |node: &Broker| {
        let writing = node.sink("out", Start::Earliest, sink.clone()).topics(["in"]).start().expect("started");
        [node.source("in", source.clone()).start().expect("started"), writing]
    };
    let _leaving = start(&nodes[1]);
    until("the first records", || sink.values().len() >= 10);
    let _staying = start(&nodes[0]);
    nodes[1].cluster().expect("a cluster").leave(LONG).expect("left");
    source.upstream().streams[0].extend((10..20).map(record));
    until("the takeover", || sink.values().last().is_some_and(|last| last == "19"));
    assert_eq!(sink.values(), (0..20).map(|number| number.to_string()).collect::<Vec<_>>());
}

/// A node checks its disk budget at another point than a standalone broker does.
#[test]
fn full_budget_of_a_node_blocks_the_source_and_keeps_it_alive() {
    let cluster = ClusterConfig::new("a", "127.0.0.1:0").shards(1).insecure();
    super::sources::pass_more_than_the_budget(|builder| builder.cluster(cluster).open().expect("a node"));
}
