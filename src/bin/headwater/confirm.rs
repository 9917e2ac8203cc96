//! The confirmation prompt for destructive commands.

use std::io::{IsTerminal, stderr, stdin};

use clap::Args;

use crate::exit::{Exit, Failure};

#[derive(Args)]
pub(crate) struct Confirmation {
    /// Skip the confirmation prompt, which appears only on a terminal
    #[arg(long, short, aliases = ["force", "no-confirm"])]
    yes: bool,
}

impl Confirmation {
    /// Asks the user the yes/no question `what` on the terminal. Succeeds without asking if `--yes` was given, or if
    /// stdin or stderr is not a terminal.
    ///
    /// # Errors
    /// Fails with exit code 1 if the answer is not yes, or if the terminal cannot be read.
    pub(crate) fn ask(&self, what: &str) -> Result<(), Failure> {
        if self.yes || !(stdin().is_terminal() && stderr().is_terminal()) {
            return Ok(());
        }
        eprint!("{what}? [y/N] ");
        let mut answer = String::new();
        stdin().read_line(&mut answer).map_err(|error| Failure::file("the terminal", &error))?;
        match answer.trim() {
            "y" | "Y" | "yes" => Ok(()),
            _ => Err(Failure::new(Exit::Failed, "declined", "cancelled; nothing was changed")),
        }
    }
}
