//! `headwater completions` and `headwater man`: what shells and `man` want to know.

use std::path::PathBuf;

use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::exit::Failure;
use crate::output::Output;

#[derive(Args)]
pub(crate) struct Completions {
    /// The shell
    shell: Shell,
}

#[derive(Args)]
pub(crate) struct Manual {
    /// Writes a page for each command into this directory [default: the first page, to the standard output]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

pub(crate) fn completions(options: &Completions, mut program: Command, output: &mut Output) -> Result<(), Failure> {
    // It panics where it cannot write, so not to a pipe that may be closed.
    let mut script = Vec::new();
    clap_complete::generate(options.shell, &mut program, "headwater", &mut script);
    Ok(std::io::Write::write_all(output, &script)?)
}

pub(crate) fn manual(options: &Manual, program: Command, output: &mut Output) -> Result<(), Failure> {
    match &options.out {
        Some(dir) => {
            let written = std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(program, dir));
            written.map_err(|error| Failure::file(dir.display(), &error))
        }
        None => Ok(Man::new(program).render(output)?),
    }
}
