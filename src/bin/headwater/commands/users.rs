//! `headwater users`: manages the SASL users and their passwords.

use std::io::{BufRead, stdin};
use std::path::PathBuf;

use clap::Subcommand;
use headwater::User;
use serde::Serialize;

use crate::backend::connection::{is_interactive, password_in, prompt_password, read_password_file};
use crate::backend::target::{IfMissing, WithTarget};
use crate::confirm::Confirmation;
use crate::exit::{Exit, Failure};
use crate::help;
use crate::output::{Output, Row};

const EXAMPLES: &str = "\
Examples:
  headwater users add admin --dir data                        # prompts for the password
  pwgen -s 24 1 | tee billing.pw | headwater users add billing --dir data
  headwater users add billing --new-password-file billing.pw --broker localhost:9093 --tls --user admin
  headwater users remove billing

Use `headwater acls` to grant permissions to users.";

#[derive(Subcommand)]
#[command(after_help = EXAMPLES, after_long_help = [EXAMPLES, help::USERS].join("\n\n"))]
pub(crate) enum Command {
    /// List the users and their SASL mechanisms (the default subcommand)
    List,
    /// Add a user, or change a user's password and close the user's connections
    #[command(after_help = EXAMPLES)]
    Add {
        /// User name for SASL authentication
        name: String,
        /// Read the new password from the first line of this file [default: prompt on a terminal, otherwise read the
        /// first line of standard input]
        #[arg(long, value_name = "FILE")]
        new_password_file: Option<PathBuf>,
        /// Allow sending the salted password hash to another machine without TLS. An eavesdropper could use it to guess
        /// the password
        #[arg(long)]
        allow_insecure: bool,
    },
    /// Remove a user, and close the user's connections
    Remove {
        /// User to remove
        name: String,
        #[command(flatten)]
        consent: Confirmation,
    },
}

#[derive(Serialize)]
struct UserRow {
    user: String,
    mechanisms: Vec<String>,
}

impl From<User> for UserRow {
    fn from(user: User) -> Self {
        Self { user: user.name, mechanisms: user.mechanisms.iter().map(ToString::to_string).collect() }
    }
}

impl Row for UserRow {
    const HEAD: &'static [&'static str] = &["USER", "MECHANISMS"];

    fn cells(&self) -> Vec<String> {
        vec![self.user.clone(), self.mechanisms.join(", ")]
    }
}

#[derive(Serialize)]
struct Changed<'a> {
    user: &'a str,
    done: &'static str,
}

pub(crate) fn users(options: &WithTarget<Command>, output: &mut Output) -> Result<(), Failure> {
    match &options.command {
        Command::List => {
            let mut store = options.target.open_to_inspect()?;
            store.begin_view()?;
            output.table(&store.users()?.into_iter().map(UserRow::from).collect::<Vec<_>>())?;
            store.close()
        }
        Command::Add { name, new_password_file, allow_insecure } => {
            if let Some(address) = options.target.unencrypted_remote_broker().filter(|_| !allow_insecure) {
                return Err(Failure::usage(format!(
                    "the password hash would be sent unencrypted to {address}; pass --tls, or --allow-insecure"
                )));
            }
            // Prompt before opening the backend, so that the directory is not locked while the user types.
            let password = match new_password_file {
                Some(file) => read_password_file(file)?,
                None => new_password(name)?,
            };
            if password.is_empty() {
                return Err(Failure::usage("the password is empty"));
            }
            // Create the directory if needed, so that the first user can be added before the broker first starts.
            let mut store = options.target.open(IfMissing::Create)?;
            let is_known = store.users()?.iter().any(|user| user.name == *name);
            store.set_password(name, &password)?;
            let (done, words) = if is_known { ("altered", "has a new password") } else { ("added", "added") };
            output.print(&Changed { user: name, done }, format_args!("user {name} {words}"))?;
            store.close()
        }
        Command::Remove { name, consent } => {
            consent.ask(&format!("remove user {name}"))?;
            let mut store = options.target.open(IfMissing::Fail)?;
            if !store.remove_user(name)? {
                let words = format!("user {name:?} does not exist; run `headwater users list` to see the users");
                return Err(Failure::new(Exit::NotFound, "unknown_user", words));
            }
            output.print(&Changed { user: name, done: "removed" }, format_args!("user {name} removed"))?;
            store.close()
        }
    }
}

/// Prompts twice for a new password, or reads one line from stdin if it is not a terminal.
fn new_password(name: &str) -> Result<String, Failure> {
    if !is_interactive() {
        let mut line = String::new();
        stdin().lock().read_line(&mut line).map_err(|error| Failure::file("the standard input", &error))?;
        return Ok(password_in(line.trim_end_matches(['\r', '\n'])));
    }
    let password = prompt_password(&format!("new password for {name}: "))?;
    if prompt_password("repeat the password: ")? != password {
        return Err(Failure::usage("the passwords do not match; nothing was changed"));
    }
    Ok(password)
}
