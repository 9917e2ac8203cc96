//! Defines the tables and runs their cells.

use std::path::Path;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use crate::figures::{Spread, Unit};
use crate::jetstream::{self, Publishing};
use crate::kafka::{self, Batch};
use crate::meter::{Meter, Stopwatch, Window};
use crate::server::{Kind, Server, Setup};
use crate::{Result, librdkafka};

/// Batch sizes and their row labels. The sizes are the default limits of the Java client (16 KiB) and librdkafka (1
/// MB).
const BATCHES: [(usize, &str); 2] = [(16 << 10, "loop, 16 KiB batches"), (1_000_000, "loop, 1 MB batches")];
/// Maximum number of active producers in the connection-count tables.
const ACTIVE: usize = 8;

/// The number of rounds, and the duration and data volume of each cell.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scale {
    pub(crate) rounds: usize,
    pub(crate) warm_up: Duration,
    /// Length of the measurement window.
    pub(crate) time: Duration,
    /// Time limit for filling the partitions before a consume workload.
    pub(crate) fill: Duration,
    /// Total value bytes after which filling stops.
    pub(crate) fill_bytes: u64,
}

impl Scale {
    pub(crate) const FULL: Self = Self {
        rounds: 3,
        warm_up: Duration::from_millis(500),
        time: Duration::from_millis(2500),
        fill: Duration::from_secs(4),
        fill_bytes: 1 << 30,
    };
    pub(crate) const QUICK: Self = Self {
        rounds: 1,
        warm_up: Duration::from_millis(200),
        time: Duration::from_millis(600),
        fill: Duration::from_millis(600),
        fill_bytes: 256 << 20,
    };
}

/// The client implementation that a row uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    Loop { batch: usize },
    Librdkafka,
    Nats(Publishing),
}

/// The workload of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Produce { acks: i16, clients: usize },
    Consume { clients: usize },
    Latency { acks: i16 },
    Connections { count: usize },
}

/// One workload, and the rows that run it.
pub(crate) struct Table {
    pub(crate) title: String,
    pub(crate) columns: Vec<(&'static str, Unit)>,
    pub(crate) rows: Vec<Row>,
    work: Work,
    value: usize,
}

/// One combination of server and client.
pub(crate) struct Row {
    pub(crate) server: Kind,
    pub(crate) client: String,
    way: Client,
    /// Index of the Headwater row that this row is compared with, if Headwater is being measured.
    pub(crate) versus: Option<usize>,
}

/// Returns all tables, with rows for the given servers.
pub(crate) fn tables(servers: &[Kind]) -> Vec<Table> {
    let sizes = [(100, "100 B"), (1024, "1 KiB")];
    let rates = || vec![("values", Unit::BytesPerSecond), ("records/s", Unit::PerSecond)];
    let connections = |clients| if clients == 1 { "1 connection".into() } else { format!("{clients} connections") };
    let mut tables = Vec::new();
    let mut add = |title: String, columns, work, value| {
        tables.push(Table { title, columns, rows: rows(servers, work), work, value });
    };
    for (acks, said) in [(1, "acks=1"), (-1, "acks=all")] {
        for (value, size) in sizes {
            for clients in [1, 8] {
                let title = format!("Produce · {size} · {said} · {}", connections(clients));
                add(title, rates(), Work::Produce { acks, clients }, value);
            }
        }
    }
    for (value, size) in sizes {
        for clients in [1, 8] {
            let title = format!("Consume from the start · {size} · {}", connections(clients));
            add(title, rates(), Work::Consume { clients }, value);
        }
    }
    for (acks, said) in [(1, "acks=1"), (-1, "acks=all")] {
        for (value, size) in sizes {
            let columns = vec![("p50", Unit::Seconds), ("p99", Unit::Seconds)];
            add(format!("One record at a time · {size} · {said}"), columns, Work::Latency { acks }, value);
        }
    }
    for count in [1, 100, 1000, 2000] {
        let columns = vec![("values", Unit::BytesPerSecond), ("memory of the server", Unit::Bytes)];
        let title = format!("Connections · {count}, of which {} produce 1 KiB with acks=1", count.min(ACTIVE));
        add(title, columns, Work::Connections { count }, 1024);
    }
    tables
}

fn rows(servers: &[Kind], work: Work) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for server in servers {
        let is_synced = matches!(work, Work::Produce { acks: -1, .. } | Work::Latency { acks: -1 });
        if is_synced && !server.syncs() || *server == Kind::Hollow && matches!(work, Work::Connections { .. }) {
            continue;
        }
        let [small, large] = BATCHES.map(|(batch, name)| (Client::Loop { batch }, name));
        let librdkafka = (Client::Librdkafka, "librdkafka");
        let single = (small.0, "loop");
        let ack_each = (Client::Nats(Publishing::AckEach), "loop, an ack for each");
        let fast = (Client::Nats(Publishing::FastIngest), "loop, fast ingest");
        let ways = match (server, work) {
            (Kind::JetStream { .. }, Work::Produce { .. }) if server.ingests_fast() => vec![ack_each, fast],
            (Kind::JetStream { .. }, Work::Produce { .. }) => vec![ack_each],
            (Kind::JetStream { .. }, _) => vec![(ack_each.0, "loop")],
            (_, Work::Connections { .. }) => vec![small],
            (Kind::Hollow, Work::Latency { .. }) => vec![single],
            (_, Work::Latency { .. }) => vec![single, librdkafka],
            (Kind::Hollow, _) => vec![small, large],
            _ => vec![small, large, librdkafka],
        };
        for (way, client) in ways {
            rows.push(Row { server: server.clone(), client: client.into(), way, versus: None });
        }
    }
    let own = |way| rows.iter().position(|row| row.server == Kind::Headwater && row.way == way);
    // A row whose client has no Headwater equivalent is compared with Headwater's first row, which uses small batches.
    let first = rows.iter().position(|row| row.server == Kind::Headwater);
    let versus: Vec<_> = rows.iter().map(|row| own(row.way).or(first)).collect();
    rows.iter_mut().zip(versus).for_each(|(row, versus)| row.versus = versus);
    rows
}

impl Table {
    /// Runs every row once per round. Rounds are the outer loop, so that a temporary slowdown of the machine affects
    /// all rows alike.
    pub(crate) fn measure(&self, scale: &Scale, dir: &Path) -> Vec<std::result::Result<Vec<Spread>, String>> {
        let mut outcomes: Vec<std::result::Result<Vec<Vec<f64>>, String>> =
            self.rows.iter().map(|_| Ok(vec![Vec::new(); self.columns.len()])).collect();
        for round in 1..=scale.rounds {
            for (row, outcome) in self.rows.iter().zip(&mut outcomes) {
                let Ok(columns) = outcome else { continue };
                let name = row.server.name();
                eprintln!("{} · {name}, {} · round {round} of {}", self.title, row.client, scale.rounds);
                match self.run(row, scale, dir) {
                    Ok(figures) => columns.iter_mut().zip(figures).for_each(|(column, figure)| column.push(figure)),
                    Err(error) => {
                        eprintln!("  failed: {error}");
                        *outcome = Err(error.to_string());
                    }
                }
            }
        }
        let spread = |columns: Vec<Vec<f64>>| columns.into_iter().filter_map(Spread::of).collect();
        outcomes.into_iter().map(|outcome| outcome.map(spread)).collect()
    }

    /// Starts a new server, runs one row on it, and returns the values of the two columns.
    fn run(&self, row: &Row, scale: &Scale, dir: &Path) -> Result<[f64; 2]> {
        let (clients, acks) = match self.work {
            Work::Produce { clients, acks } => (clients, acks),
            Work::Consume { clients } => (clients, 1),
            Work::Latency { acks } => (1, acks),
            Work::Connections { count } => (count.min(ACTIVE), 1),
        };
        let publishing = if let Client::Nats(publishing) = row.way { publishing } else { Publishing::AckEach };
        let server = Server::start(&row.server, Setup { partitions: clients, syncs: acks == -1, publishing }, dir)?;
        let cell = Cell { server: &server, way: row.way, value: self.value, acks, clients };
        // Fsynced acks arrive in bursts, so measure for twice as long.
        let time = if acks == -1 { 2 * scale.time } else { scale.time };
        let rate = |records: u64| match records {
            0 => Err("nothing was acked or read in time"),
            records => Ok(records as f64 / time.as_secs_f64()),
        };
        match self.work {
            Work::Produce { .. } => {
                let window = Window::new(scale.warm_up, time);
                let rate = rate(cell.produce(window, u64::MAX)?.0)?;
                Ok([rate * self.value as f64, rate])
            }
            Work::Consume { .. } => {
                let limit = scale.fill_bytes / self.value as u64 / clients as u64;
                let (_, ends) = cell.filled_by().produce(Window::new(Duration::ZERO, scale.fill), limit)?;
                let window = Window::new(scale.warm_up, time);
                let rate = rate(cell.consume(window, &ends)?)?;
                Ok([rate * self.value as f64, rate])
            }
            Work::Latency { .. } => {
                let mut times = cell.produce_singly(Window::new(scale.warm_up, time))?;
                let mut quantile = |share| times.quantile(share).ok_or("nothing was acked in time");
                Ok([quantile(0.5)?, quantile(0.99)?])
            }
            Work::Connections { count } => {
                let idle = Idle::connect(&cell, count - clients)?;
                let window = Window::new(scale.warm_up, time);
                let rate = rate(cell.produce(window, u64::MAX)?.0)?;
                let memory = server.memory()?;
                drop(idle);
                Ok([rate * self.value as f64, memory])
            }
        }
    }
}

/// The parameters shared by all clients of one measurement.
#[derive(Clone, Copy)]
struct Cell<'a> {
    server: &'a Server,
    way: Client,
    value: usize,
    acks: i16,
    clients: usize,
}

impl Cell<'_> {
    /// Returns the cell to use for filling the partitions. It replaces librdkafka with the faster loop client.
    fn filled_by(self) -> Self {
        let way = if self.way == Client::Librdkafka { Client::Loop { batch: BATCHES[1].0 } } else { self.way };
        Self { way, ..self }
    }

    /// Produces to each partition over its own connection. Returns the number of records acked within the window, and
    /// each partition's record count (0 with librdkafka).
    fn produce(&self, window: Window, limit: u64) -> Result<(u64, Vec<u64>)> {
        let batch = match self.way {
            Client::Loop { batch } => Batch::new(self.value, batch),
            Client::Librdkafka | Client::Nats(_) => Batch::new(self.value, 0),
        };
        let address = self.server.address;
        let done = self.each(|client| {
            let mut meter = Meter::new(window);
            let end = match self.way {
                Client::Loop { .. } => kafka::produce(address, client, self.acks, &batch, &mut meter, limit)?,
                Client::Nats(publishing) => {
                    jetstream::produce(address, client, self.value, publishing, &mut meter, limit)?
                }
                Client::Librdkafka => {
                    meter = librdkafka::produce(address, client, self.acks, self.value, meter)?;
                    0
                }
            };
            Ok((meter.records, end))
        })?;
        Ok((done.iter().map(|(records, _)| records).sum(), done.iter().map(|(_, end)| *end).collect()))
    }

    /// Reads each partition over its own connection. Returns the number of records received within the window.
    fn consume(&self, window: Window, ends: &[u64]) -> Result<u64> {
        let address = self.server.address;
        let done = self.each(|client| {
            let mut meter = Meter::new(window);
            let end = ends[client];
            match self.way {
                Client::Loop { .. } => kafka::consume(address, client, end, &mut meter)?,
                Client::Nats(_) => jetstream::consume(address, client, end, &mut meter)?,
                Client::Librdkafka => librdkafka::consume(address, client, end, &mut meter)?,
            }
            Ok(meter.records)
        })?;
        Ok(done.iter().sum())
    }

    fn produce_singly(&self, window: Window) -> Result<Stopwatch> {
        let address = self.server.address;
        match self.way {
            Client::Loop { .. } => kafka::produce_singly(address, self.acks, self.value, window),
            Client::Nats(_) => jetstream::produce_singly(address, self.value, window),
            Client::Librdkafka => librdkafka::produce_singly(address, self.acks, self.value, window),
        }
    }

    /// Runs each client in a thread.
    fn each<T: Send>(&self, work: impl Fn(usize) -> Result<T> + Sync) -> Result<Vec<T>> {
        let done = Mutex::new(Vec::new());
        thread::scope(|scope| {
            let work = &work;
            let threads: Vec<_> = (0..self.clients).map(|client| scope.spawn(move || work(client))).collect();
            for thread in threads {
                let result = thread.join().unwrap_or_else(|_| Err("a client has panicked".into()));
                done.lock().expect("the results lock is poisoned").push(result);
            }
        });
        done.into_inner().expect("the results lock is poisoned").into_iter().collect()
    }
}

/// Idle connections that have each completed one request.
#[expect(dead_code, reason = "the connections only need to stay open")]
enum Idle {
    Kafka(Vec<kafka::Link>),
    Nats(Vec<jetstream::Link>),
}

impl Idle {
    fn connect(cell: &Cell<'_>, count: usize) -> Result<Self> {
        let address = cell.server.address;
        if let Client::Nats(_) = cell.way {
            return (0..count).map(|_| jetstream::Link::new(address)).collect::<Result<_>>().map(Idle::Nats);
        }
        let greet = |_| {
            let mut link = kafka::Link::new(address)?;
            link.greet()?;
            Ok(link)
        };
        (0..count).map(greet).collect::<Result<_>>().map(Idle::Kafka)
    }
}
