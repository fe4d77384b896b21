//! Templates: snapshots of guests whose kernel and init are ready, and that do not belong to a VM yet. A VM
//! that is restored from one starts *warm*; one that boots starts *cold*.
//!
//! ```text
//!  template   kernel boots with TEMPLATE_WORD ─► init loads modules, reads ahead ─► Booted ─► snapshot
//!  warm VM    restore ─► Restored ─► init takes over the devices ─► Waiting ─► Assignment ─► as after a boot
//! ```

use serde::{Deserialize, Serialize};

use crate::guest::GuestConfig;

/// Word of the kernel's command line of a template. Its init waits for an [`Assignment`].
pub const TEMPLATE_WORD: &str = "blixard.template";
/// Word of the kernel's command line of a VM that must boot its own kernel.
pub const COLD_WORD: &str = "blixard.cold";
/// Begins the words of a command line that are meant for init. Linux ignores them.
const INIT_PREFIX: &str = "blixard.";
/// Size in bytes of the disks of a template that each VM replaces. No file system is this small, so init can
/// tell when the kernel has noticed the disks of the VM.
pub const PLACEHOLDER_BYTES: u64 = 512;
/// Begins the serial number of a template's disk with the image of all its VMs. The file system follows.
pub const IMAGE_SERIAL: &str = "image-";
/// Serial number of a template's disk with the kernel's modules.
pub const MODULES_SERIAL: &str = "modules";
/// MTU of the nics of a template. Their driver allows no larger one until it is bound again.
pub const MTU: u16 = 1500;

/// The agent's finding about its templates. `blixard doctor --try` reads it to learn why a VM has booted.
pub mod finding {
    /// Name of the check.
    pub const CHECK: &str = "templates";
}

/// Which VM a guest becomes that was restored from a template. It is sent as JSON, in pieces
/// ([`LinkRecord::Assignment`](crate::guest::LinkRecord::Assignment)).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The command line with which the VM would have booted.
    pub cmdline: String,
    /// The configuration that it would have found in its initramfs.
    pub guest: GuestConfig,
}

/// Whether a kernel's command line has this word.
pub fn has_word(cmdline: &str, word: &str) -> bool {
    cmdline.split_ascii_whitespace().any(|other| other == word)
}

/// Whether a VM that adds these words to its kernel's command line can start warm. A kernel that has booted
/// does not read them, so all must be meant for init.
pub fn allows_warm_start(words: &str) -> bool {
    let is_possible =
        |word: &str| word.starts_with(INIT_PREFIX) && word != COLD_WORD && word != TEMPLATE_WORD;
    words.split_ascii_whitespace().all(is_possible)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_for_init_allow_a_warm_start() {
        for words in ["", "blixard.streams=recorded", " blixard.files=awaited  blixard.rescue"] {
            assert!(allows_warm_start(words), "{words:?}");
        }
        for words in ["quiet", "blixard.rescue sysctl.vm.swappiness=1", "blixard.cold", "blixard.template"] {
            assert!(!allows_warm_start(words), "{words:?}");
        }
    }
}
