//! Exit codes and error messages of the command-line tool.

use std::fmt::Display;
use std::io::{self, Write, stderr};
use std::process::ExitCode;
use std::sync::OnceLock;

use console::style;
use headwater::client::{ClientError, Mismatch};
use headwater::{Error, fault::ErrorCode};
use serde::{Deserialize, Serialize};

use crate::hint::with_target;

/// The list of exit codes that `--help` and the man page show.
pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0  success, or the output pipe was closed by its reader
  1  any other failure, or a confirmation prompt was declined
  2  invalid arguments, or an invalid pipeline file
  3  a topic, group, queue, partition, transactional ID, ACL, user, quota, pipeline, node, file or directory was not
     found, or a data directory's `meta` or `producers` file is unusable
  4  conflict: the directory is in use, the backup target is not empty, the topic exists, the group has members, the
     pipeline is running, or no transaction is open
  5  corrupt data was found, or `pipelines verify` found a copy that differs from its source
  6  the broker or a pipeline's other system is unreachable, or sent an invalid response
  7  authentication failed, or the broker denied permission (a file without permission gives 1)
  8  `cluster health`: the cluster is degraded
  9  `cluster health`: the cluster is unavailable
  130  interrupted by Ctrl-C; `consume`, `import`, `export` and `perf` also exit with it on SIGTERM, and `import` reports
       how many records it had stored";

/// The error message for TLS options in a build without the `tls` feature.
#[cfg(not(feature = "tls"))]
pub(crate) const NO_TLS: &str = "this build of headwater has no TLS support; rebuild it with \
                                 `cargo install --path . --features cli,tls`, which needs a C compiler";

/// The commands that need no broker of their own for a data directory.
const READING_COMMANDS: &str = "`consume` without `--group`, `export`, `topics list`, `topics describe`, `groups describe`, \
                                `queues list`, `queues describe`, `queues peek`, `dump` and `verify`";

/// The process exit code of a failed command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Exit {
    Failed = 1,
    Usage = 2,
    NotFound = 3,
    Conflict = 4,
    Corrupt = 5,
    Unreachable = 6,
    Denied = 7,
    Degraded = 8,
    Unavailable = 9,
    /// The code that shells report for a process killed by SIGINT (128 + 2).
    Interrupted = 130,
}

/// The reason why a command ended early.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The reader of stdout closed the pipe. The process exits with code 0.
    BrokenPipe,
    Error {
        exit: Exit,
        /// A stable name for the type of error, such as `unknown_topic`, that `--json` prints for scripts. The names
        /// follow [`Error::kind`].
        kind: &'static str,
        message: String,
    },
}

impl Failure {
    pub(crate) fn new(exit: Exit, kind: &'static str, words: impl Into<String>) -> Self {
        Self::Error { exit, kind, message: words.into() }
    }

    /// Returns an error for invalid arguments (exit code 2).
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, "usage", message)
    }

    /// Returns an I/O error that names the file. A missing file gets exit code 3.
    pub(crate) fn file(path: impl Display, error: &io::Error) -> Self {
        let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        Self::new(exit, "io", format!("{path}: {error}"))
    }

    /// Returns the error for a command that a signal interrupted (exit code 130).
    pub(crate) fn interrupted() -> Self {
        Self::new(Exit::Interrupted, "stopped", "stopped by a signal before the command finished")
    }

    /// Converts the error of a handle from `Broker::connect`, with the kind that the same failure has in other requests.
    pub(crate) fn remote(error: Error) -> Self {
        let kind = match &error {
            Error::Timeout { .. } => "unreachable",
            Error::Authentication { .. } => "denied",
            Error::TopicDeleted { .. } => "unknown_topic",
            Error::Rejected { code, .. } => kind_of(ErrorCode(*code)),
            _ => return error.into(),
        };
        Self::new(exit_of(kind), kind, with_cli_names(error.to_string()))
    }

    /// Appends `more` to the error message, after a semicolon.
    pub(crate) fn with_detail(self, more: impl Display) -> Self {
        match self {
            Self::Error { exit, kind, message: words } => {
                Self::Error { exit, kind, message: format!("{words}; {more}") }
            }
            Self::BrokenPipe => self,
        }
    }

    /// Prints the error to stderr and returns the exit code.
    pub(crate) fn report(&self, is_json: bool) -> ExitCode {
        let Self::Error { exit, kind, message: words } = self else { return ExitCode::SUCCESS };
        let words = &with_target(words);
        if is_json {
            let json = serde_json::to_string(&ErrorJson { error: kind, message: words });
            print_stderr(json.expect("a struct of strings always serializes to JSON"));
        } else {
            let lines: Vec<String> = words.lines().map(escape_control_chars).collect();
            print_stderr(format_args!("{} {}", style("headwater:").red().bold().for_stderr(), lines.join("\n")));
        }
        ExitCode::from(*exit as u8)
    }
}

/// Escapes control characters, so that a name chosen by a client cannot inject terminal escape sequences.
pub(crate) fn escape_control_chars(text: &str) -> String {
    let show = |letter: char| if letter.is_control() { letter.escape_default().to_string() } else { letter.into() };
    text.chars().map(show).collect()
}

/// A replacement for writing to stderr. `serve` sets it, so that a blocked stderr cannot stall the broker.
pub(crate) static STDERR_HOOK: OnceLock<fn(&str)> = OnceLock::new();

/// Prints a line to stderr. Unlike `eprintln!`, this does not panic if stderr is closed.
pub(crate) fn print_stderr(words: impl Display) {
    match STDERR_HOOK.get() {
        Some(hook) => hook(&words.to_string()),
        None => _ = writeln!(stderr(), "{words}"),
    }
}

/// Prints a warning to stderr.
pub(crate) fn warn(words: &str) {
    print_stderr(format_args!("warning: {}", escape_control_chars(words)));
}

#[derive(Serialize)]
struct ErrorJson<'a> {
    error: &'a str,
    message: &'a str,
}

/// Converts an error from writing to stdout. For files, use [`Failure::file`], which includes the path.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::BrokenPipe,
            _ => Self::new(Exit::Failed, "io", format!("cannot write the output: {error}")),
        }
    }
}

/// Converts an argument parsing error, dropping clap's `error:` prefix and usage text.
impl From<clap::Error> for Failure {
    fn from(error: clap::Error) -> Self {
        let words = error.render().to_string();
        let words = words.split("\n\nUsage:").next().unwrap_or_default();
        Self::usage(words.trim_start_matches("error: ").trim_end())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let kind = error.kind();
        let exit = match &error {
            Error::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => Exit::NotFound,
            _ => exit_of(kind),
        };
        let words = match error {
            Error::UnknownTopic { topic } => {
                format!(
                    "topic {topic:?} does not exist; see `headwater topics list`, or run `headwater topics create {topic}` \
                     (while a broker is running, creating a topic needs --broker)"
                )
            }
            Error::TopicExists { topic } => format!("topic {topic:?} already exists"),
            Error::UnknownGroup { group } => format!("group {group:?} does not exist; see `headwater groups list`"),
            Error::Locked { path, holder } => {
                let holder = holder.map(|process| format!(" (process {process})")).unwrap_or_default();
                format!(
                    "{} is in use by another broker{holder}, and this command needs its own; stop that broker, or \
                     connect to it with `--broker HOST:PORT`; {READING_COMMANDS} can read a directory that is in use",
                    path.display()
                )
            }
            Error::Damaged(damage) if damage.is_received() => {
                damage.to_string().replace("seek to offset", "pass --from")
            }
            Error::Damaged(damage) if damage.partition.topic.as_str() == "__cluster" => format!(
                "{} of this node's Raft log cannot be read at byte {} ({}); if a newer release wrote it, run that release. \
                 Otherwise, if the other nodes have a quorum, move this directory aside and start the node with the same \
                 name and an empty one; if not, restore a backup",
                damage.path.display(),
                damage.position,
                damage.reason
            ),
            Error::Damaged(damage) if damage.from != damage.to && !damage.is_recorded_loss() => format!(
                "{} is corrupt at byte {} ({}): offsets {}..{} of {} cannot be read; restore the file from a backup, \
                 or skip these records with `--on-damage skip`; `headwater dump` prints the readable records. A cluster \
                 node repairs the file itself when it reads or scrubs it",
                damage.path.display(),
                damage.position,
                damage.reason,
                damage.from,
                damage.to,
                damage.partition
            ),
            Error::MemberDirectory { path } => format!(
                "{} belongs to a cluster node, and a standalone broker would not replicate its writes; start it with \
                 `headwater serve --node NAME --cluster ADDR`, or connect to a running node with `--broker HOST:PORT`; \
                 {READING_COMMANDS} read its files without a broker",
                path.display()
            ),
            error => with_cli_names(error.to_string()),
        };
        Self::new(exit, kind, words)
    }
}

/// The parts of the library's API that its error messages name, each with its counterpart on the command line.
const CLI_NAMES: [(&str, &str); 19] = [
    ("read through `Broker::connect` or the Kafka listener", "connect to a node with --broker"),
    ("seek to an offset or a time from which to read again", "run the command again with --from"),
    ("run the follower as", "run the command as"),
    ("open it with `Broker::builder().cluster(..)`", "connect to a cluster node with --broker"),
    ("open it with `Broker::builder().cluster(..)`", "start it with `headwater serve --node NAME --cluster ADDR`"),
    ("`cluster().status()`", "`headwater cluster status`"),
    ("`status` lists", "`headwater cluster status` lists"),
    ("`Acks::Replicated`", "`--acks replicated`"),
    ("`Acks::Synced`", "`--acks synced`"),
    ("`Broker::quotas`", "`headwater quotas set`"),
    (", or let the producer wait with `OnThrottle::Wait`", ""),
    ("OnCorruption::Skip", "`--on-damage skip`"),
    ("`atomic_batches()` (atomic.batches=true)", "`--set atomic.batches=true`"),
    ("list the principal in `super_users`", "name the principal with `headwater serve --super-user`"),
    ("set `allow_insecure`", "pass --allow-insecure"),
    ("without `tls`; configure it", "without TLS; pass --tls-cert and --tls-key"),
    ("`force_new_cluster`", "--recover-alone"),
    (", with a longer `request_timeout` if needed", ""),
    ("for longer than `max_auth_staleness`", "for too long"),
];

fn with_cli_names(message: String) -> String {
    CLI_NAMES.iter().fold(message, |message, (api, cli)| message.replace(api, cli))
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let (kind, way_out) = match &error {
            ClientError::Refused { code: ErrorCode::SECURITY_DISABLED, .. } => (
                "no_acls",
                " Add the first ACL as a super user, or stop the broker and run `headwater acls add --dir DIR`, \
                 or start `headwater serve` with --deny-by-default",
            ),
            ClientError::Refused { code, .. } => (kind_of(*code), ""),
            ClientError::Mismatch { mismatch, .. } => mismatch_hint(mismatch),
            _ => ("unreachable", ""),
        };
        Self::new(exit_of(kind), kind, with_cli_names(format!("{error}{way_out}")))
    }
}

/// Returns the error kind and a hint for TLS or SASL options that do not match the broker's listener.
fn mismatch_hint(mismatch: &Mismatch) -> (&'static str, &'static str) {
    match mismatch {
        Mismatch::WantsTls => ("unreachable", "; pass --tls, or --tls-ca FILE for a private CA"),
        Mismatch::NoHandshake => ("unreachable", "; in that case, omit the --tls options"),
        Mismatch::SpeaksNoTls => ("unreachable", "; omit the --tls options, or connect to a TLS listener"),
        Mismatch::Certificate { .. } => (
            "unreachable",
            "; pass its CA with --tls-ca FILE, and give --broker a host name that is in the certificate",
        ),
        Mismatch::WantsCertificate => ("denied", "; pass a client certificate with --tls-cert and --tls-key"),
        Mismatch::WantsLogin => ("denied", "; pass --user NAME"),
        Mismatch::KnowsNoLogins => ("unreachable", "; omit --user"),
        Mismatch::Mechanism { .. } => ("denied", "; select one with --mechanism"),
        _ => ("unreachable", ""),
    }
}

/// Maps a Kafka error code from a remote broker to the [`Error::kind`] that an in-process broker (`--dir`) reports for
/// the same failure.
fn kind_of(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::UNKNOWN_TOPIC_OR_PARTITION | ErrorCode::UNKNOWN_TOPIC_ID => "unknown_topic",
        ErrorCode::TOPIC_ALREADY_EXISTS => "topic_exists",
        ErrorCode::INVALID_TOPIC_EXCEPTION | ErrorCode::INVALID_GROUP_ID => "invalid_name",
        ErrorCode::INVALID_CONFIG | ErrorCode::INVALID_PARTITIONS => "invalid_config",
        ErrorCode::MESSAGE_TOO_LARGE => "record_too_large",
        ErrorCode::OFFSET_OUT_OF_RANGE => "offset_out_of_range",
        ErrorCode::GROUP_ID_NOT_FOUND => "unknown_group",
        ErrorCode::BROKER_ID_NOT_REGISTERED => "unknown_node",
        ErrorCode::NON_EMPTY_GROUP | ErrorCode::GROUP_SUBSCRIBED_TO_TOPIC | ErrorCode::UNKNOWN_MEMBER_ID => {
            "group_not_empty"
        }
        ErrorCode::KAFKA_STORAGE_ERROR => "io",
        ErrorCode::CORRUPT_MESSAGE => "damaged",
        ErrorCode::UNSUPPORTED_VERSION => "unsupported",
        ErrorCode::INVALID_REQUIRED_ACKS => "no_cluster",
        ErrorCode::INVALID_RECORD => "invalid_record",
        ErrorCode::INVALID_TIMESTAMP => "invalid_timestamp",
        ErrorCode::INCONSISTENT_GROUP_PROTOCOL => "inconsistent_group",
        ErrorCode::LEADER_NOT_AVAILABLE
        | ErrorCode::NOT_LEADER_OR_FOLLOWER
        | ErrorCode::REQUEST_TIMED_OUT
        | ErrorCode::BROKER_NOT_AVAILABLE
        | ErrorCode::NETWORK_EXCEPTION
        | ErrorCode::COORDINATOR_LOAD_IN_PROGRESS
        | ErrorCode::COORDINATOR_NOT_AVAILABLE
        | ErrorCode::NOT_COORDINATOR
        | ErrorCode::NOT_CONTROLLER => "unreachable",
        ErrorCode::TOPIC_AUTHORIZATION_FAILED
        | ErrorCode::GROUP_AUTHORIZATION_FAILED
        | ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        | ErrorCode::CLUSTER_AUTHORIZATION_FAILED
        | ErrorCode::SASL_AUTHENTICATION_FAILED => "denied",
        _ => "refused",
    }
}

fn exit_of(kind: &str) -> Exit {
    match kind {
        "unknown_topic" | "unknown_partition" | "unknown_group" | "unknown_node" | "not_a_data_directory" => {
            Exit::NotFound
        }
        "locked" | "topic_exists" | "group_not_empty" | "group_in_use" => Exit::Conflict,
        "invalid_name" | "invalid_config" => Exit::Usage,
        "damaged" => Exit::Corrupt,
        "unreachable" => Exit::Unreachable,
        "denied" => Exit::Denied,
        _ => Exit::Failed,
    }
}
