//! How a command ends: a number for scripts, and words for people.

use std::fmt::Display;
use std::io::{self, Write, stderr};
use std::process::ExitCode;

use console::style;
use headwater::client::{ClientError, Mismatch};
use headwater::{Error, fault::ErrorCode};
use serde::Serialize;

/// What the numbers mean, for the help and the manual page.
pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0  done; also where whoever read the output has gone
  1  failed, and none of the others says why; also where you have answered no
  2  the command line makes no sense
  3  a topic, group, partition, user, quota, node, file or directory is not there
  4  something is in the way: a directory in use, a topic that exists, a group with members
  5  damage was found
  6  the broker cannot be reached, or does not answer as one
  7  whoever asks has no permission, or the wrong password
  130  Ctrl-C, or another signal to end, came before it was done";

/// What is said where the options for TLS are of no use.
#[cfg(not(feature = "tls"))]
pub(crate) const NO_TLS: &str = "this program was built without TLS, which needs a C compiler: \
                                 `cargo install --path . --features cli,tls` builds one that has it";

/// A failure's number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    Failed = 1,
    Usage = 2,
    NotFound = 3,
    InTheWay = 4,
    Damaged = 5,
    Unreachable = 6,
    Denied = 7,
    /// As shells have it for a program that SIGINT has ended.
    Stopped = 130,
}

/// Why a command ended early.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Whoever read the output has gone. That is no failure.
    NobodyReads,
    Because {
        exit: Exit,
        /// One word for scripts, as [`Error::kind`] has it.
        kind: &'static str,
        words: String,
    },
}

impl Failure {
    pub(crate) fn new(exit: Exit, kind: &'static str, words: impl Into<String>) -> Self {
        Self::Because { exit, kind, words: words.into() }
    }

    /// The command line is understood, and makes no sense.
    pub(crate) fn usage(words: impl Into<String>) -> Self {
        Self::new(Exit::Usage, "usage", words)
    }

    /// An operation on a file of the user's failed.
    pub(crate) fn file(path: impl Display, error: &io::Error) -> Self {
        let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        Self::new(exit, "io", format!("{path}: {error}"))
    }

    /// Somebody has said that it is enough before it was done.
    pub(crate) fn stopped() -> Self {
        Self::new(Exit::Stopped, "stopped", "stopped before the end")
    }

    /// The same, with more to say about it.
    pub(crate) fn and(self, more: impl Display) -> Self {
        match self {
            Self::Because { exit, kind, words } => Self::Because { exit, kind, words: format!("{words}; {more}") },
            Self::NobodyReads => self,
        }
    }

    /// Says why, and gives the number.
    pub(crate) fn tell(&self, is_json: bool) -> ExitCode {
        let Self::Because { exit, kind, words } = self else { return ExitCode::SUCCESS };
        if is_json {
            let told = serde_json::to_string(&Told { error: kind, message: words });
            note(told.expect("texts are JSON"));
        } else {
            let lines: Vec<String> = words.lines().map(harmless).collect();
            note(format_args!("{} {}", style("headwater:").red().bold().for_stderr(), lines.join("\n")));
        }
        ExitCode::from(*exit as u8)
    }
}

/// A text as a terminal may be given it. Names are up to clients, and control characters would do what these want.
pub(crate) fn harmless(text: &str) -> String {
    let show = |letter: char| if letter.is_control() { letter.escape_default().to_string() } else { letter.into() };
    text.chars().map(show).collect()
}

/// Tells people something on the standard error. Where nobody reads it, that is no failure.
pub(crate) fn note(words: impl Display) {
    let _ = writeln!(stderr(), "{words}");
}

#[derive(Serialize)]
struct Told<'a> {
    error: &'a str,
    message: &'a str,
}

/// Errors of the standard output. Those of files have a name to be told with: see [`Failure::file`].
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::NobodyReads,
            _ => Self::new(Exit::Failed, "io", format!("the output cannot be written: {error}")),
        }
    }
}

/// What is wrong with the command line, without what it says to people besides.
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
                format!("there is no topic {topic:?}; `headwater topics create {topic}` makes it")
            }
            Error::TopicExists { topic } => format!("topic {topic:?} exists already"),
            Error::Locked { path, holder } => {
                let holder = holder.map(|process| format!(" (process {process})")).unwrap_or_default();
                format!(
                    "{} is in use by another broker{holder}: if that is `headwater serve`, ask it with `--broker HOST:PORT`; \
                     `headwater dump` and `headwater verify` look at the files all the same",
                    path.display()
                )
            }
            Error::Damaged(damage) => format!(
                "{} is damaged at byte {} ({}): offsets {} to {} of {} cannot be read; restore the file, or go on \
                 without them with `--on-damage skip`; `headwater dump` shows what lies behind",
                damage.path.display(),
                damage.position,
                damage.reason,
                damage.from,
                damage.to,
                damage.partition
            ),
            error => error.to_string(),
        };
        Self::new(exit, kind, words)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let (kind, way_out) = match &error {
            ClientError::Refused { code: ErrorCode::SECURITY_DISABLED, .. } => (
                "no_acls",
                "; the first ACL is added by a super user, or on the directory while no broker has it: `headwater acls add \
                 --dir DIR`; or have `headwater serve` --deny-by-default",
            ),
            ClientError::Refused { code, .. } => (kind_of(*code), ""),
            ClientError::Mismatch { mismatch, .. } => way_out(mismatch),
            _ => ("unreachable", ""),
        };
        Self::new(exit_of(kind), kind, format!("{error}{way_out}"))
    }
}

/// What to do about a broker that wants to be spoken to in another way.
fn way_out(mismatch: &Mismatch) -> (&'static str, &'static str) {
    match mismatch {
        Mismatch::WantsTls => (
            "unreachable",
            ": if it has TLS, say --tls, and --tls-ca FILE if you have an authority of your own; a cluster's node hangs up, too, \
             while it is out of touch with the others",
        ),
        Mismatch::SpeaksNoTls => ("unreachable", ": leave out --tls, or take the port that has it"),
        Mismatch::Certificate { .. } => {
            ("unreachable", "; --tls-ca FILE names who has signed it, and --broker has to name the host as it does")
        }
        Mismatch::WantsCertificate => ("denied", ": --tls-cert and --tls-key show one"),
        Mismatch::WantsLogin => ("denied", ": say --user NAME"),
        Mismatch::KnowsNoLogins => ("unreachable", " there: leave out --user"),
        Mismatch::Mechanism { .. } => ("denied", "; --mechanism takes one of them"),
        _ => ("unreachable", ""),
    }
}

/// The word that an error of the broker's has where it is in this process.
fn kind_of(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::UNKNOWN_TOPIC_OR_PARTITION | ErrorCode::UNKNOWN_TOPIC_ID => "unknown_topic",
        ErrorCode::TOPIC_ALREADY_EXISTS => "topic_exists",
        ErrorCode::INVALID_TOPIC_EXCEPTION => "invalid_name",
        ErrorCode::INVALID_CONFIG | ErrorCode::INVALID_PARTITIONS => "invalid_config",
        ErrorCode::MESSAGE_TOO_LARGE => "record_too_large",
        ErrorCode::OFFSET_OUT_OF_RANGE => "offset_out_of_range",
        ErrorCode::GROUP_ID_NOT_FOUND => "unknown_group",
        ErrorCode::BROKER_ID_NOT_REGISTERED => "unknown_node",
        ErrorCode::NON_EMPTY_GROUP | ErrorCode::UNKNOWN_MEMBER_ID => "group_not_empty",
        ErrorCode::KAFKA_STORAGE_ERROR => "io",
        ErrorCode::TOPIC_AUTHORIZATION_FAILED
        | ErrorCode::GROUP_AUTHORIZATION_FAILED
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
        "locked" | "topic_exists" | "group_not_empty" | "group_in_use" => Exit::InTheWay,
        "invalid_name" | "invalid_config" => Exit::Usage,
        "damaged" => Exit::Damaged,
        "unreachable" => Exit::Unreachable,
        "denied" => Exit::Denied,
        _ => Exit::Failed,
    }
}
