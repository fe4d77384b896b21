//! The words of the kernel's command line that are meant for init.

use std::sync::OnceLock;

use blixard_vmm_api::template::has_word;

/// The command line of a VM that has started warm. The kernel only knows that of the template.
static ASSIGNED: OnceLock<String> = OnceLock::new();

/// Replaces the kernel's command line for [`has`].
pub fn assign(cmdline: String) {
    ASSIGNED.get_or_init(|| cmdline);
}

/// Whether the command line of this VM has the word.
pub fn has(word: &str) -> bool {
    match ASSIGNED.get() {
        Some(cmdline) => has_word(cmdline, word),
        None => has_word(&std::fs::read_to_string("/proc/cmdline").unwrap_or_default(), word),
    }
}
