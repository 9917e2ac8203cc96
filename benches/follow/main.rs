//! Followers in another process, compared with an in-process consumer, a Unix domain socket and the Kafka listener.
//!
//! ```text
//! cargo bench --features network --bench follow [-- PART... --rounds N --millis N --rate N --mib N --records N]
//! ```
//! The parts are `spinning`, `sleeping`, `replay`, `writer` and `attached`; their modules describe the method. Each
//! prints a Markdown table of medians and ranges over the rounds. Every round measures all sides, and a ratio is the
//! median of the rounds' ratios. Without the feature `network`, the Kafka listener is left out.
//!
//! The benchmark executes itself for the other process. It needs Unix, and two idle cores.
#![allow(clippy::print_stdout)]

#[cfg(unix)]
#[path = "../common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;
#[cfg(unix)]
#[path = "../common/fill.rs"]
mod fill;
#[cfg(unix)]
#[path = "../common/rounds.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod rounds;
#[cfg(unix)]
mod table;
#[cfg(unix)]
mod sources;
#[cfg(unix)]
mod cleanup;
#[cfg(unix)]
mod reader;
#[cfg(unix)]
mod latency;
#[cfg(unix)]
mod replay;
#[cfg(unix)]
mod writer;

#[cfg(unix)]
fn main() {
    if reader::run_if_child() {
        return;
    }
    type Run = fn(&rounds::Options);
    let parts: [(&str, Run); 5] = [
        ("spinning", latency::spinning),
        ("sleeping", latency::sleeping),
        ("replay", replay::run),
        ("writer", writer::without_followers),
        ("attached", writer::with_followers),
    ];
    let options = rounds::Options::parse(&parts.map(|part| part.0), &["--millis", "--rate", "--mib", "--records"]);
    for (_, run) in parts.into_iter().filter(|part| options.wants(part.0)) {
        run(&options);
        println!();
    }
}

#[cfg(not(unix))]
fn main() {
    println!("this benchmark needs Unix");
}
