//! Connectors beside their peers: `cargo bench --features connectors --bench connect [WORD...]`.
//!
//! `tests/connect/run bench` installs the servers and peers first. A word selects `verify`, `repair`, `capture`,
//! `debezium`, `apply`, `forward`, `tail`, `http` or `costs`.
#![allow(clippy::print_stdout, clippy::print_stderr)]

#[path = "../../tests/connect/postgres_server.rs"]
mod postgres_server;
mod rounds;
mod capture;
mod verify;
mod repair;
mod debezium;
mod apply;
mod forward;
mod tail;
mod http;
mod costs;

fn main() {
    let words: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with('-')).collect();
    let parts: [(&str, fn()); 9] = [
        ("costs", costs::run),
        ("verify", verify::run),
        ("repair", repair::run),
        ("capture", capture::run),
        ("debezium", debezium::run),
        ("apply", apply::run),
        ("forward", forward::run),
        ("tail", tail::run),
        ("http", http::run),
    ];
    rounds::print_header();
    for (name, run) in parts {
        if words.is_empty() || words.iter().any(|word| word == name) {
            run();
        }
    }
}
