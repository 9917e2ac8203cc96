//! What cannot be taken back is asked for once more.

use std::io::{IsTerminal, stderr, stdin};

use clap::Args;

use crate::exit::{Exit, Failure};

#[derive(Args)]
pub(crate) struct Consent {
    /// Does not ask, where it would ask on a terminal
    #[arg(long, short)]
    yes: bool,
}

impl Consent {
    /// Asks a person at a terminal. Where there is none, the command line has said what is wanted.
    ///
    /// # Errors
    /// Whoever says no.
    pub(crate) fn ask(&self, what: &str) -> Result<(), Failure> {
        if self.yes || !(stdin().is_terminal() && stderr().is_terminal()) {
            return Ok(());
        }
        eprint!("{what}? [y/N] ");
        let mut answer = String::new();
        stdin().read_line(&mut answer).map_err(|error| Failure::file("the terminal", &error))?;
        match answer.trim() {
            "y" | "Y" | "yes" => Ok(()),
            _ => Err(Failure::new(Exit::Failed, "declined", "nothing was done")),
        }
    }
}
