//! The processor features that guests can have on this host.

use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use blixard_vmm_api::cpu::Baseline;

use crate::process;

/// How long `blixard-vmm cpu` may take.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Longest output in bytes. It fits into a pipe, so the program can end before it is read.
const OUTPUT_BYTES_MAX: u64 = 32 << 10;

/// Asks the VMM's program. `None` if it is too old for that, or if the host has no KVM.
pub fn baseline(vmm: &Path) -> Option<Baseline> {
    let mut command = Command::new(vmm);
    command.arg("cpu").env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
    let pidfd = process::open(child.id().cast_signed());
    if !pidfd.is_ok_and(|pidfd| process::wait_until(&pidfd, Instant::now() + TIME_MAX)) {
        let _ = child.kill();
    }
    let output = child.stdout.take();
    child.wait().ok().filter(std::process::ExitStatus::success)?;
    let mut text = Vec::new();
    output?.take(OUTPUT_BYTES_MAX).read_to_end(&mut text).ok()?;
    serde_json::from_slice(&text).ok()
}
