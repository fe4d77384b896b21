//! Runs and times the command line.

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use crate::raft::RaftError;

/// Longest time in milliseconds of a command that users run all day.
pub const GOAL_MS: f64 = 200.0;

/// The command line program and the node that it uses.
pub struct Client {
    pub program: PathBuf,
    pub host: String,
}

impl Client {
    /// Runs a command that must succeed. Returns its time in milliseconds, and the lines that it printed.
    pub fn run(&self, arguments: &[&str]) -> Result<(f64, usize), RaftError> {
        let begin = Instant::now();
        let text = self.text(arguments)?;
        Ok((begin.elapsed().as_secs_f64() * 1000.0, text.lines().count()))
    }

    /// What a command that must succeed has printed.
    pub fn text(&self, arguments: &[&str]) -> Result<String, RaftError> {
        let output = Command::new(&self.program).env("BLIXARD_HOST", &self.host).args(arguments).output();
        let output = output.map_err(RaftError::system(format!("start {}", self.program.display())))?;
        if !output.status.success() {
            let (out, err) =
                (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            return Err(RaftError::Wrong(format!(
                "blixard {:.200}: {out:.500}{err:.500}",
                arguments.join(" ")
            )));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Like [`Self::run`], for a command that prints a table with this many rows.
    pub fn table(&self, arguments: &[&str], rows: u64) -> Result<f64, RaftError> {
        let (ms, lines) = self.run(arguments)?;
        if u64::try_from(lines).ok() == Some(rows + 1) {
            return Ok(ms);
        }
        let command = arguments.join(" ");
        Err(RaftError::Wrong(format!("blixard {command}: {lines} lines instead of a head and {rows} VMs")))
    }
}
