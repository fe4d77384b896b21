//! The processor features that guests can have on this host.

use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use blixard_vmm_api::cpu::Baseline;

use crate::process;

/// How long `blixard-vmm cpu` may take.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Longest output in bytes. It fits into a pipe, so the program can end before it is read.
const OUTPUT_BYTES_MAX: u64 = 32 << 10;

/// Asks the VMM's program.
///
/// # Errors
/// Why it gives no answer. It may be too old for that, or the host may have no KVM.
pub fn baseline(vmm: &Path) -> Result<Baseline, String> {
    let mut command = Command::new(vmm);
    command.arg("cpu").env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let name = format!("`{} cpu`", vmm.display());
    let mut child = command.spawn().map_err(|error| format!("cannot run {name}: {error}"))?;
    let pidfd = process::open(child.id().cast_signed());
    if !pidfd.is_ok_and(|pidfd| process::wait_until(&pidfd, Instant::now() + TIME_MAX)) {
        let _ = child.kill();
    }
    let status = child.wait().map_err(|error| format!("cannot wait for {name}: {error}"))?;
    if !status.success() {
        let text = read(child.stderr.take()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let why = text.lines().next().unwrap_or("it names no reason");
        return Err(format!("{name} has failed ({status}): {why}"));
    }
    let text = read(child.stdout.take()).map_err(|error| format!("cannot read from {name}: {error}"))?;
    serde_json::from_slice(&text).map_err(|error| format!("cannot parse the output of {name}: {error}"))
}

fn read(pipe: Option<impl Read>) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut text)?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_gives_no_baseline_is_named_with_the_reason() {
        // `cat` names the missing file `cpu` on its standard error.
        for (program, reason) in [
            ("/missing", "cannot run"),
            ("/bin/false", "names no reason"),
            ("/bin/cat", "No such file"),
            ("/bin/echo", "cannot parse"),
        ] {
            let error = baseline(Path::new(program)).unwrap_err();
            assert!(error.contains(program) && error.contains(reason), "{error}");
        }
    }
}
