//! A program that init runs, and its limits.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::check::{ConfigError, check};
use crate::process::ProcessSettings;

/// Most arguments and environment entries of a command together.
pub const WORDS_MAX: usize = 8192;
/// The same for the programs of released versions.
pub const RELEASED_WORDS_MAX: usize = 1024;
/// Most bytes of all arguments and environment entries of a command together.
pub const WORDS_BYTES_MAX: usize = 128 << 10;
/// Maximum number of folders in [`Command::volumes`].
pub const VOLUMES_MAX: usize = 64;
/// Highest signal number of Linux on x86.
pub(super) const SIGNAL_MAX: u8 = 64;

/// A program to run in the guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Program and arguments; at least one. A program without `/` is searched in `PATH`.
    pub args: Vec<String>,
    /// Environment. `PATH`, `HOME`, `HOSTNAME` and `TERM` have defaults.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Working directory; empty means `/`.
    #[serde(default)]
    pub cwd: String,
    /// `user[:group]` by name or number, as in an OCI image; empty means root.
    #[serde(default)]
    pub user: String,
    /// Number of the signal that asks a workload to end. Absent: SIGTERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<u8>,
    /// Absolute paths of folders in which a workload keeps its data. They lie on the writable disk itself,
    /// not on the overlay over the image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Limits and privileges. Commands of `exec` always get those of the workload.
    #[serde(default, skip_serializing_if = "ProcessSettings::is_default")]
    pub process: Box<ProcessSettings>,
}

impl Command {
    /// Checks number and lengths of the words.
    ///
    /// # Errors
    /// The first field of `field` (the name of this command in its surroundings) that is out of range.
    pub fn validate(&self, field: &str) -> Result<(), ConfigError> {
        check(self.args.first().is_some_and(|p| !p.is_empty()), &format!("{field}.args"), || {
            "the program is missing".into()
        })?;
        let env_field = format!("{field}.env");
        let larger = if self.env.len() > self.args.len() { env_field.as_str() } else { field };
        check(self.args.len() + self.env.len() <= WORDS_MAX, larger, || {
            format!("more than {WORDS_MAX} arguments and variables")
        })?;
        let signal = self.stop_signal.is_none_or(|number| (1..=SIGNAL_MAX).contains(&number));
        check(signal, &format!("{field}.stop_signal"), || format!("1 to {SIGNAL_MAX} are allowed"))?;
        let absolute = self.volumes.len() <= VOLUMES_MAX && self.volumes.iter().all(|v| v.starts_with('/'));
        check(absolute, &format!("{field}.volumes"), || {
            format!("at most {VOLUMES_MAX} absolute paths are allowed")
        })?;
        let env = self.env.iter().flat_map(|(k, v)| [k, v]);
        let words = self.args.iter().chain(env).chain([&self.cwd, &self.user]).chain(&self.volumes);
        let (mut bytes, mut nul) = (0, false);
        for word in words {
            bytes += word.len();
            nul |= word.contains('\0');
        }
        check(bytes <= WORDS_BYTES_MAX, field, || {
            format!("arguments and variables together are longer than {WORDS_BYTES_MAX} bytes")
        })?;
        check(!nul, field, || "contains a NUL character".into())?;
        let names = self.env.keys().all(|k| !k.is_empty() && !k.contains('='));
        check(names, &env_field, || "a name is empty or contains =".into())?;
        self.process.validate(&format!("{field}.process"))
    }
}
