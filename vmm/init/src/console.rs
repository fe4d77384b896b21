//! Writes init's own messages to the guest's console.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;

pub use blixard_util::errors::chain;

/// Writes one line to the console. It does not block, so that a stopped console (Ctrl-S) cannot stop init.
/// Without a console the line is lost.
pub fn line(text: &str) {
    let console = std::fs::OpenOptions::new()
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY | libc::O_CLOEXEC)
        .open("/dev/console");
    if let Ok(mut console) = console {
        // If the console itself fails, there is nowhere to report it.
        let _lost = console.write_all(format!("blixard-init: {text}\n").as_bytes());
    }
}
