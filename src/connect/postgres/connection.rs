//! A blocking connection to PostgreSQL: queries, pipelined statements and `COPY`.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use postgres_protocol::message::frontend;

use crate::common::sorted::CompactSort;
use crate::connect::postgres::config::PostgresConfig;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::login::log_in;
use crate::connect::postgres::url::{Host, SessionKind, Url};
use crate::connect::postgres::wire::{Message, Wire};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;

/// Overrides the settings of the server, database and role that change the text form of values and names, change the
/// meaning of statements, or end long ones.
/// Keepalive lets the server release the locks and the slot of a client that has vanished. Reading `pg_settings` skips
/// the settings that this version does not have. `lc_monetary` stays as it is, because it gives stored amounts their scale.
const PIN_SETTINGS: &str = "\
    SELECT pg_catalog.set_config(name, pinned.value, false) FROM pg_catalog.pg_settings JOIN (VALUES \
    ('DateStyle', 'ISO, MDY'), ('IntervalStyle', 'iso_8601'), ('TimeZone', 'UTC'), ('extra_float_digits', '3'), \
    ('bytea_output', 'hex'), ('standard_conforming_strings', 'on'), ('array_nulls', 'on'), \
    ('xmloption', 'content'), ('client_min_messages', 'error'), ('statement_timeout', '0'), ('lock_timeout', '0'), \
    ('idle_in_transaction_session_timeout', '0'), ('idle_session_timeout', '0'), ('transaction_timeout', '0'), \
    ('quote_all_identifiers', 'off'), ('transform_null_equals', 'off'), ('default_transaction_isolation', 'read committed'), \
    ('tcp_keepalives_idle', '15'), ('tcp_keepalives_interval', '5'), ('tcp_keepalives_count', '9') \
    ) AS pinned (name, value) USING (name)";

/// How long a pooler gets to find a session for a second connection. One that has none by then counts as not sharing.
const POOLER_WAIT: Duration = Duration::from_secs(2);

/// The values of a result row, in text form.
pub(super) type Row = Vec<Option<String>>;

/// Returns the first values of a row, with an empty string for NULL.
pub(super) fn texts<const N: usize>(row: Row) -> [String; N] {
    let mut values = row.into_iter();
    std::array::from_fn(|_| values.next().flatten().unwrap_or_default())
}

/// The kind of a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    Sql,
    /// Logical replication. The session accepts replication commands and SQL, but no bound parameters.
    Replication,
}

/// The result of [`Connection::read_copy`].
#[derive(Debug)]
pub(super) enum CopyRead<'a> {
    /// One row of a `COPY`, or one replication message.
    Data(&'a [u8]),
    Timeout,
    /// The server has ended the copy, and is ready for the next query.
    Done,
}

/// An authenticated session.
pub(super) struct Connection {
    wire: Wire,
    /// The URL of the server that has answered, with its address.
    url: Url,
    server_version: u32,
    /// The process ID that the login has announced. A pooler makes one up.
    process: i32,
    /// The `CancelRequest` for this session.
    cancel_request: BytesMut,
    /// Whether the server may be executing a statement.
    is_busy: bool,
    /// Whether the server expects a `CopyDone` at the end of the current copy.
    is_copy_both: bool,
}

impl Connection {
    /// Connects and authenticates. With a `context`, waits end soon after a stop request, and otherwise after a minute.
    pub(super) fn open(config: &PostgresConfig, mode: Mode, context: Option<&Context>) -> Result<Self, PostgresError> {
        Self::open_preferring(config, mode, context, false, &mut |_| Ok(true))
    }

    /// Does the same, and chooses a server that `is_preferred` accepts if the URL has several. That counts for more than
    /// a preference for a primary or a standby.
    ///
    /// A host that is down may be the preferred one. This then asks for a retry if that server `is_expected` to exist, or if
    /// the alternative is a standby that the URL does not ask for.
    pub(super) fn open_preferring(
        config: &PostgresConfig,
        mode: Mode,
        context: Option<&Context>,
        is_expected: bool,
        is_preferred: &mut dyn FnMut(&mut Self) -> Result<bool, PostgresError>,
    ) -> Result<Self, PostgresError> {
        let url = config.url()?;
        let (mut hosts, has_choice) = (url.hosts.clone(), url.hosts.len() > 1);
        if !has_choice && url.session_kind.is_none() {
            return Self::open_host(config, url, mode, context);
        }
        if url.balances_load {
            let random = RandomState::new();
            hosts.compact_sort_by_key(|host| random.hash_one((&host.name, host.port)));
        }
        let (mut best, mut failures, mut is_any_down) = (None, Vec::new(), false);
        for host in hosts {
            let mut is_ruled_out = false;
            let attempt = Self::open_host(config, &url.of_host(host), mode, context).and_then(|mut this| {
                let has_preferred_role = this.check_kind(url.session_kind)?.inspect_err(|_| is_ruled_out = true)?;
                Ok(((!has_choice || is_preferred(&mut this)?, has_preferred_role), this))
            });
            match attempt {
                Ok(((true, true), this)) => return Ok(this),
                Ok((rank, this)) if best.as_ref().is_none_or(|(best, _)| rank > *best) => best = Some((rank, this)),
                Ok(_) => {}
                // As in libpq, a refused login is not tried on the other hosts.
                Err(error) if !has_choice || best.is_none() && !error.is_transient() => return Err(error),
                Err(error) if context.is_some_and(Context::is_stopping) => return Err(error),
                Err(error) => {
                    is_any_down |= !is_ruled_out;
                    failures.push(error.to_string());
                }
            }
        }
        if let Some(((false, has_preferred_role), _)) = best
            && is_any_down
            && (is_expected || url.session_kind.is_none() && !has_preferred_role)
        {
            return Err(ConnectorError::retry(format!(
                "the replication slot may be on a server of {url} that does not answer: {}; if that server is gone for \
                 good, remove it from the URL",
                failures.join("; ")
            ))
            .into());
        }
        let failure = || format!("cannot connect to any PostgreSQL server of {url}: {}", failures.join("; "));
        best.map(|(_, this)| this).ok_or_else(|| ConnectorError::retry(failure()).into())
    }

    fn open_host(
        config: &PostgresConfig,
        url: &Url,
        mode: Mode,
        context: Option<&Context>,
    ) -> Result<Self, PostgresError> {
        let mut this = Self::start_session(config, url, mode, context)?;
        let is_direct = format!("pg_catalog.pg_backend_pid() = {}", this.process);
        if this.query(&format!("{PIN_SETTINGS} WHERE {is_direct}"))?.is_empty() {
            if mode == Mode::Sql {
                this.check_not_shared(config, context)?;
            }
            this.query(PIN_SETTINGS)?;
        }
        this.wire.end_login();
        Ok(this)
    }

    fn start_session(
        config: &PostgresConfig,
        url: &Url,
        mode: Mode,
        context: Option<&Context>,
    ) -> Result<Self, PostgresError> {
        let wire = log_in(config, url, mode == Mode::Replication, context)?;
        let url = url.of_host(Host { address: wire.socket.peer(), ..url.host().clone() });
        let (server_version, process, cancel_request, is_busy, is_copy_both) = Default::default();
        let mut this = Self { wire, url, server_version, process, cancel_request, is_busy, is_copy_both };
        this.read_rows()?;
        Ok(this)
    }

    /// Fails if a pooler lends this connection's session to others between transactions. They would get its settings, one of
    /// which turns triggers and foreign keys off.
    fn check_not_shared(&mut self, config: &PostgresConfig, context: Option<&Context>) -> Result<(), PostgresError> {
        const PROCESS: &str = "SELECT pg_catalog.pg_backend_pid()";
        // Some proxies share a session only until it has a setting. This one has no effect.
        let own = self.query(&format!("SET headwater.session = on; {PROCESS}"))?;
        let other = Self::start_session(config, &self.url, Mode::Sql, context).and_then(|mut other| {
            other.send_query(PROCESS)?;
            if other.has_reply(POOLER_WAIT)? { other.read_rows() } else { Ok(Vec::new()) }
        });
        // A round-robin pooler gives this connection another session instead. With two sessions, only the second query shows that.
        if other.is_ok_and(|other| other == own) || self.query(PROCESS)? != own || self.query(PROCESS)? != own {
            return Err(ConnectorError::fatal(format!(
                "{} is a pooler that shares sessions between clients, which would get the pipeline's settings; connect to \
                 the server itself, or use the pooler's session mode",
                self.url
            ))
            .into());
        }
        Ok(())
    }

    /// Returns whether the server has the preferred role, or the inner error if it is not of the `kind` that the URL requires.
    fn check_kind(&mut self, kind: Option<SessionKind>) -> Result<Result<bool, ConnectorError>, PostgresError> {
        let query = "SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.current_setting('transaction_read_only')::bool";
        self.set_timeout(Some(self.url.connect_timeout));
        let [is_standby, is_read_only] = texts(self.query(query)?.pop().unwrap_or_default()).map(|flag| flag == "t");
        self.set_timeout(None);
        let found = match kind {
            None => return Ok(Ok(!is_standby)),
            Some(SessionKind::PreferStandby) => return Ok(Ok(is_standby)),
            Some(SessionKind::ReadWrite) if is_read_only => "is read-only",
            Some(SessionKind::ReadOnly) if !is_read_only => "accepts writes",
            Some(SessionKind::Primary) if is_standby => "is a standby",
            Some(SessionKind::Standby) if !is_standby => "is a primary",
            Some(_) => return Ok(Ok(true)),
        };
        let url = &self.url;
        Ok(Err(ConnectorError::retry(format!("PostgreSQL at {url} {found}, which target_session_attrs rules out"))))
    }

    /// Returns `config` with only the host and the address that this connection has reached.
    pub(super) fn pin(&self, config: &PostgresConfig) -> PostgresConfig {
        config.with_url(self.url.clone())
    }

    /// Returns the server's major version, such as 15.
    pub(super) fn server_version(&self) -> u32 {
        self.server_version
    }

    /// Returns a caution if the server's major version is later than any that this release was tested with.
    pub(super) fn untested_version(&self) -> Option<String> {
        const NEWEST_TESTED: u32 = 19;
        let version = self.server_version;
        (version > NEWEST_TESTED).then(|| {
            format!(
                "the server runs PostgreSQL {version}, and this release of Headwater was tested up to {NEWEST_TESTED}; upgrade \
                 Headwater, or compare the copies with `headwater pipelines verify`"
            )
        })
    }

    pub(super) fn database(&self) -> &str {
        &self.url.database
    }

    /// Sets the longest time for which a later call waits for a silent server. By default there is no limit.
    pub(super) fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.wire.set_timeout(timeout);
    }

    /// Runs one or more statements, and returns the rows of all.
    pub(super) fn query(&mut self, sql: &str) -> Result<Vec<Row>, PostgresError> {
        self.send_query(sql)?;
        self.read_rows()
    }

    /// Sends statements without waiting. [`read_rows`](Self::read_rows) returns their result.
    pub(super) fn send_query(&mut self, sql: &str) -> Result<(), PostgresError> {
        frontend::query(sql, &mut self.wire.output).map_err(unsendable)?;
        self.flush()
    }

    /// Returns whether the server begins to answer within `timeout`.
    pub(super) fn has_reply(&mut self, timeout: Duration) -> Result<bool, PostgresError> {
        self.wire.has_input(timeout)
    }

    /// Runs one statement with the values of `$1`, `$2` and so on.
    pub(super) fn query_with(&mut self, sql: &str, parameters: &[&str]) -> Result<Vec<Row>, PostgresError> {
        self.queue_prepare("", sql, &[])?;
        self.queue_execute("", parameters.iter().map(Some));
        self.sync()?;
        self.read_rows()
    }

    /// Queues the preparation of a statement whose parameters have the types `type_oids`.
    pub(super) fn queue_prepare(&mut self, name: &str, sql: &str, type_oids: &[u32]) -> Result<(), PostgresError> {
        frontend::parse(name, sql, type_oids.iter().copied(), &mut self.wire.output).map_err(unsendable)
    }

    /// Queues the execution of a prepared statement, with parameters in text form.
    pub(super) fn queue_execute(&mut self, name: &str, parameters: impl Iterator<Item = Option<impl AsRef<[u8]>>>) {
        self.queue(b'B', |body| {
            body.put_u8(0);
            body.put_slice(name.as_bytes());
            body.put_bytes(0, 5);
            let (count_at, mut count) = (body.len() - 2, 0_u16);
            for parameter in parameters {
                let value = parameter.as_ref().map(AsRef::as_ref);
                body.put_i32(value.map_or(-1, |value| value.len() as i32));
                body.put_slice(value.unwrap_or_default());
                count += 1;
            }
            body[count_at..count_at + 2].copy_from_slice(&count.to_be_bytes());
            body.put_u16(0);
        });
        self.queue(b'E', |body| body.put_bytes(0, 5));
    }

    /// Queues the rows for a `COPY … FROM STDIN` whose execution has just been queued, and ends the copy.
    pub(super) fn queue_copy_rows<'a>(&mut self, rows: impl Iterator<Item = &'a [u8]>) {
        let mut rows = rows.peekable();
        while rows.peek().is_some() {
            // The server starts on a message only when all of it has arrived, so each has about 64 KiB.
            self.queue(b'd', |body| {
                let end = body.len() + (64 << 10);
                while let Some(row) = rows.next_if(|_| body.len() < end) {
                    body.put_slice(row);
                }
            });
        }
        frontend::copy_done(&mut self.wire.output);
    }

    fn queue(&mut self, tag: u8, write_body: impl FnOnce(&mut BytesMut)) {
        let output = &mut self.wire.output;
        output.put_u8(tag);
        let start = output.len();
        output.put_u32(0);
        write_body(output);
        let length = (output.len() - start) as u32;
        output[start..start + 4].copy_from_slice(&length.to_be_bytes());
    }

    /// Ends a group of queued statements, and sends them. After an error the server skips the rest of the group. Each
    /// group needs one call of [`read_results`](Self::read_results).
    pub(super) fn sync(&mut self) -> Result<(), PostgresError> {
        frontend::sync(&mut self.wire.output);
        self.flush()
    }

    /// Sends what is queued.
    pub(super) fn flush(&mut self) -> Result<(), PostgresError> {
        self.is_busy = true;
        self.wire.flush()
    }

    /// Reads until the server is ready for the next query, and passes the tag and body of each row (`D`) and of each
    /// completed statement (`C`) to `visit`.
    pub(super) fn read_results(
        &mut self,
        mut visit: impl FnMut(u8, &[u8]) -> Result<(), PostgresError>,
    ) -> Result<(), PostgresError> {
        loop {
            let message = self.wire.receive()?;
            let body = self.wire.body(&message);
            match message.tag {
                b'D' | b'C' => visit(message.tag, body)?,
                b'E' => return Err(self.recover(&message)),
                b'Z' => {
                    self.is_busy = false;
                    return Ok(());
                }
                b'K' => {
                    if let Some((mut process, mut key)) = body.split_at_checked(4).filter(|(_, key)| key.len() == 4) {
                        self.process = process.get_i32();
                        frontend::cancel_request(self.process, key.get_i32(), &mut self.cancel_request);
                    }
                }
                b'S' => {
                    if let Some(version) = body.strip_prefix(b"server_version\0") {
                        let digits = version.iter().take(4).take_while(|byte| byte.is_ascii_digit());
                        self.server_version = digits.fold(0, |number, digit| number * 10 + u32::from(digit - b'0'));
                    }
                }
                _ => {}
            }
        }
    }

    /// Reads until the server is ready for the next query, and returns the rows.
    pub(super) fn read_rows(&mut self) -> Result<Vec<Row>, PostgresError> {
        let mut rows = Vec::new();
        self.read_results(|tag, body| {
            if tag == b'D' {
                rows.push(parse_row(body).ok_or_else(|| PostgresError::protocol("a malformed row"))?);
            }
            Ok(())
        })?;
        Ok(rows)
    }

    /// Returns the error in `response`, once the server is ready for the next query or has closed the connection.
    fn recover(&mut self, response: &Message) -> PostgresError {
        let body = self.wire.body(response);
        let (error, ends_session) =
            (PostgresError::from_response(body), !body.split(|&byte| byte == 0).any(|field| field == b"VERROR"));
        loop {
            match self.wire.receive() {
                Ok(message) if message.tag != b'Z' => {}
                Ok(_) => {
                    self.is_busy = false;
                    return error;
                }
                Err(_) if ends_session => return ConnectorError::from(error).into(),
                // The caller cannot handle the statement's error without the connection, so it must try again.
                Err(lost) => return lost,
            }
        }
    }

    /// Runs `COPY … TO STDOUT` or `START_REPLICATION`, and blocks until the server has started to copy.
    pub(super) fn start_copy(&mut self, sql: &str) -> Result<(), PostgresError> {
        self.send_query(sql)?;
        self.await_copy()
    }

    /// Does the same for a statement in the session's client encoding. It must have no NUL character.
    pub(super) fn start_copy_encoded(&mut self, sql: &[u8]) -> Result<(), PostgresError> {
        self.queue(b'Q', |body| body.put(sql.chain(&b"\0"[..])));
        self.flush()?;
        self.await_copy()
    }

    fn await_copy(&mut self) -> Result<(), PostgresError> {
        loop {
            let message = self.wire.receive()?;
            match message.tag {
                b'H' | b'W' => {
                    self.is_copy_both = message.tag == b'W';
                    return Ok(());
                }
                b'E' => return Err(self.recover(&message)),
                b'Z' => return Err(PostgresError::protocol("no data for a copy")),
                _ => {}
            }
        }
    }

    /// Returns the next piece of a copy. It makes no system call if the piece is buffered, and does not block if
    /// `timeout` is zero.
    #[inline]
    pub(super) fn read_copy(&mut self, timeout: Duration) -> Result<CopyRead<'_>, PostgresError> {
        loop {
            let Some(message) = self.wire.receive_within(timeout)? else { return Ok(CopyRead::Timeout) };
            match message.tag {
                b'd' => return Ok(CopyRead::Data(self.wire.body(&message))),
                b'E' => return Err(self.recover(&message)),
                b'c' if self.is_copy_both => return self.finish_copy().map(|()| CopyRead::Done),
                // A server that shuts down ends replication with `CommandComplete` alone.
                b'c' | b'C' => return self.read_rows().map(|_| CopyRead::Done),
                _ => {}
            }
        }
    }

    /// Sends messages to a replication stream, in one write.
    pub(super) fn write_copy(&mut self, messages: impl IntoIterator<Item = Vec<u8>>) -> Result<(), PostgresError> {
        messages.into_iter().for_each(|data| self.queue(b'd', |body| body.put_slice(&data)));
        self.flush()
    }

    /// Ends a replication stream, and discards what the server still sends.
    pub(super) fn finish_copy(&mut self) -> Result<(), PostgresError> {
        frontend::copy_done(&mut self.wire.output);
        self.flush()?;
        self.read_rows().map(drop)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // A statement that waits for a lock does not notice a closed socket, and would keep its own locks. A replication
        // stream does notice, and must first read the last status message.
        if self.is_busy && !self.is_copy_both {
            let _ = self.wire.socket.send_out_of_band(&self.cancel_request);
        } else {
            let _ = self.wire.socket.write(&mut &b"X\0\0\0\x04"[..]);
        }
    }
}

/// Returns the error for a statement that the protocol cannot carry, such as one with a NUL character.
fn unsendable(error: io::Error) -> PostgresError {
    ConnectorError::fatal(format!("cannot send a statement to PostgreSQL: {error}")).into()
}

/// Splits the body of a `DataRow` into its values.
pub(super) fn split_row(mut body: &[u8]) -> Option<Vec<Option<&[u8]>>> {
    let columns = 0..body.try_get_u16().ok()?;
    let values = columns.map(|_| match usize::try_from(body.try_get_i32().ok()?) {
        Ok(length) => body.split_off(..length).map(Some),
        Err(_) => Some(None),
    });
    values.collect()
}

fn parse_row(body: &[u8]) -> Option<Row> {
    Some(split_row(body)?.into_iter().map(|value| Some(String::from_utf8_lossy(value?).into_owned())).collect())
}
