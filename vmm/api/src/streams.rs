//! Where the standard streams of a workload lead.

use serde::{Deserialize, Serialize};

/// Begins the word of the kernel's command line that names a [`StreamMode`]. Linux ignores parameters whose
/// name has a dot and belongs to no module.
const WORD: &str = "blixard.streams=";

/// The streams of a workload: pipes or a terminal that lead to init, which sends the output to the host.
/// Without a mode, the workload has the serial console as its terminal.
///
/// The command line of `blixard` asks for a mode with a word of the kernel's command line, because all
/// versions of node and agent pass that on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamMode {
    /// The host records the output. Standard input is empty.
    Recorded,
    /// A client also reads the output from its beginning.
    Followed,
    /// This client also provides standard input.
    Connected,
}

impl StreamMode {
    /// All modes with their names.
    const NAMES: [(Self, &str); 3] =
        [(Self::Recorded, "recorded"), (Self::Followed, "followed"), (Self::Connected, "connected")];

    /// The word for the kernel's command line.
    pub fn word(self) -> String {
        let name = Self::NAMES.iter().find(|(mode, _)| *mode == self).map_or("", |(_, name)| name);
        format!("{WORD}{name}")
    }

    /// The mode that a kernel's command line asks for.
    pub fn in_cmdline(cmdline: &str) -> Option<Self> {
        let name = cmdline.split_ascii_whitespace().find_map(|word| word.strip_prefix(WORD))?;
        Self::NAMES.iter().find(|(_, known)| *known == name).map(|(mode, _)| *mode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mode_is_found_between_other_words() {
        for (mode, name) in StreamMode::NAMES {
            assert_eq!(StreamMode::in_cmdline(&format!("quiet {} ipv6.disable=1", mode.word())), Some(mode));
            assert_eq!(serde_json::to_string(&mode).unwrap(), format!("{name:?}"));
        }
        for other in ["", "quiet", "blixard.streams=", "blixard.streams=later", "xblixard.streams=recorded"] {
            assert_eq!(StreamMode::in_cmdline(other), None, "{other:?}");
        }
    }
}
