//! `headwater completions` and `headwater man`: generate shell completion scripts and man pages.

use std::path::PathBuf;

use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::exit::Failure;
use crate::output::Output;

#[derive(Args)]
pub(crate) struct Completions {
    /// Shell to generate completions for
    shell: Shell,
}

#[derive(Args)]
pub(crate) struct Manual {
    /// Write one page per command into this directory [default: print the top-level page to stdout]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

pub(crate) fn completions(options: &Completions, mut program: Command, output: &mut Output) -> Result<(), Failure> {
    // Generate into a buffer, because `clap_complete` panics on a write error such as a closed pipe.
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
