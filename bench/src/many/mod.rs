//! Times commands, endpoints and the calls of E2B's SDKs with 1, 100 and 5,000 of what they handle, and shows
//! whose time grows faster than it should. The agent has no host, so the times are those of command line,
//! gateway and node.

mod cases;
mod compose;
mod results;
mod session;

use std::path::{Path, PathBuf};

use crate::commands::Client;
use crate::raft::RaftError;
use results::Results;
use session::Session;

/// Options of `many`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Numbers of things. Each gets a new node.
    #[arg(long, value_delimiter = ',', default_value = "1,100,5000")]
    sizes: Vec<u32>,
    /// Only these parts: vms, storage, others, applications, sandboxes, compose.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// A node with the stand-in VMM and the image `stand-in`, for the part `compose`.
    #[arg(long, value_name = "HOST")]
    stand_in: Option<String>,
    /// Folder for state.
    #[arg(long, default_value = "target/bench-many")]
    work: PathBuf,
    /// Folder with blixard and blixard-node, and the example `agent` below it. Default: the folder of this
    /// program.
    #[arg(long)]
    programs: Option<PathBuf>,
}

/// Measures, prints and stores the results.
///
/// # Errors
/// See [`RaftError`].
pub fn run(options: &Options, out: &Path) -> Result<(), RaftError> {
    let beside = std::env::current_exe().ok().and_then(|path| path.parent().map(Path::to_owned));
    let programs = options.programs.clone().or(beside).unwrap_or_default();
    let is_chosen = |part: &str| options.only.is_empty() || options.only.iter().any(|it| it == part);
    let mut results = Results::default();
    for (_, part) in cases::PARTS.iter().filter(|(name, _)| is_chosen(name)) {
        for size in &options.sizes {
            part(&mut Session::start(&options.work, &programs, *size, &mut results)?)?;
        }
    }
    results.show_and_write(out)?;
    if let Some(host) = options.stand_in.clone().filter(|_| is_chosen("compose")) {
        let client = Client { program: programs.join("blixard"), host };
        compose::compare(&client, &options.work)?.show_and_write(out, "compose")?;
    }
    std::fs::remove_dir_all(&options.work).ok();
    Ok(())
}
