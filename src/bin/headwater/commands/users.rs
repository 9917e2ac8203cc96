//! `headwater users`: who may log in.

use std::io::{BufRead, stdin};
use std::path::PathBuf;

use clap::Subcommand;
use headwater::User;
use serde::Serialize;

use crate::backend::connection::{ask, is_attended, password_in};
use crate::backend::target::{At, Missing};
use crate::confirm::Consent;
use crate::exit::{Exit, Failure};
use crate::output::{Output, Row};

const EXAMPLES: &str = "\
Examples:
  headwater users add admin --dir data                        # asks for the password
  pwgen -s 24 1 | tee billing.pw | headwater users add billing --dir data
  headwater users add billing --new-password-file billing.pw --broker localhost:9093 --tls --user admin
  headwater users remove billing

What users may do is up to `headwater acls`.";

#[derive(Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum Command {
    /// Lists the users, and how they can log in
    List,
    /// Adds a user, or gives one another password
    #[command(after_help = EXAMPLES)]
    Add {
        /// As the user says it when logging in
        name: String,
        /// The password's file [default: you are asked, or else it is the standard input's first line]
        #[arg(long, value_name = "FILE")]
        new_password_file: Option<PathBuf>,
        /// Sends what is made of the password also where others can read it and try passwords with it: to another machine
        /// without TLS
        #[arg(long)]
        allow_insecure: bool,
    },
    /// Removes a user. Who is logged in stays until the connection ends; ACLs hold at once
    Remove {
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Serialize)]
struct Listed {
    user: String,
    mechanisms: Vec<String>,
}

impl From<User> for Listed {
    fn from(user: User) -> Self {
        Self { user: user.name, mechanisms: user.mechanisms.iter().map(ToString::to_string).collect() }
    }
}

impl Row for Listed {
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

pub(crate) fn users(options: &At<Command>, output: &mut Output) -> Result<(), Failure> {
    match &options.command {
        Command::List => {
            let mut store = options.target.open(Missing::Refused)?;
            output.table(&store.users()?.into_iter().map(Listed::from).collect::<Vec<_>>())?;
            store.close()
        }
        Command::Add { name, new_password_file, allow_insecure } => {
            if let Some(address) = options.target.overheard().filter(|_| !allow_insecure) {
                return Err(Failure::usage(format!(
                    "whoever listens on the way to {address} could find out the password: say --tls; --allow-insecure does \
                     without"
                )));
            }
            // Before the directory is taken: somebody may think for a while.
            let password = match new_password_file {
                Some(file) => password_in(file)?,
                None => new_password(name)?,
            };
            if password.is_empty() {
                return Err(Failure::usage("the password is empty"));
            }
            // The first one is added before anybody serves the directory.
            let mut store = options.target.open(Missing::Made)?;
            let is_known = store.users()?.iter().any(|user| user.name == *name);
            store.set_password(name, &password)?;
            let (done, words) = if is_known { ("altered", "has another password") } else { ("added", "can log in") };
            output.say(&Changed { user: name, done }, format_args!("user {name} {words}"))?;
            store.close()
        }
        Command::Remove { name, consent } => {
            consent.ask(&format!("remove user {name}"))?;
            let mut store = options.target.open(Missing::Refused)?;
            if !store.remove_user(name)? {
                let words = format!("there is no user {name:?}; `headwater users list` shows them");
                return Err(Failure::new(Exit::NotFound, "unknown_user", words));
            }
            output.say(&Changed { user: name, done: "removed" }, format_args!("user {name} removed"))?;
            store.close()
        }
    }
}

/// Asks for a password twice, or reads a line where there is nobody to be asked.
fn new_password(name: &str) -> Result<String, Failure> {
    if !is_attended() {
        let mut line = String::new();
        stdin().lock().read_line(&mut line).map_err(|error| Failure::file("the standard input", &error))?;
        return Ok(line.trim_end_matches(['\r', '\n']).to_owned());
    }
    let password = ask(&format!("new password of {name}: "))?;
    if ask("once more: ")? != password {
        return Err(Failure::usage("these are two passwords; nothing has changed"));
    }
    Ok(password)
}
