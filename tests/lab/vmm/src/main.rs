//! The lab's VMM: `blixard-vmm` with QEMU instead of KVM. `README.md` describes the parts.

mod acpi;
mod driver;
mod interrupts;
mod launcher;
mod machine;
mod monitor;
mod qemu;
mod serial;
mod state;
mod sys;
mod vhost;

use std::io;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use blixard_vmm::probe::Answer;
use blixard_vmm::{emulated, process};
use blixard_vmm_api::cpu::CpuBaseline;

use crate::interrupts::Interrupts;
use crate::qemu::Qemu;

fn main() -> Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let print = |line: String| process::say(&mut io::stdout(), &format!("{line}\n"));
    match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["--config-fd", number] => run(number)?,
        ["probe"] => print(probe().to_string()),
        ["probe", "--json"] => print(serde_json::to_string(&probe())?),
        ["cpu"] => print(serde_json::to_string(&cpu())?),
        ["serve", fifo] => launcher::serve(fifo)?,
        [launcher::EXECUTE, pid] => launcher::execute(pid)?,
        _ => bail!("usage: blixard-lab-vmm --config-fd N | probe [--json] | cpu | serve FIFO"),
    }
    Ok(())
}

fn probe() -> Answer {
    match launcher::check("/dev/kvm") {
        Ok(()) => Answer::LinuxGuests,
        Err(error) => Answer::NoKvm { reason: format!("{error:#}") },
    }
}

/// All hosts of a lab emulate the same processor, and no baseline changes it.
fn cpu() -> CpuBaseline {
    CpuBaseline { vendor: "GenuineIntel".into(), ..CpuBaseline::default() }
}

fn run(number: &str) -> Result<()> {
    let config = process::config_fd(number).context("--config-fd needs a number above 2")?;
    let interrupts = Arc::new(Interrupts::default());
    let create: emulated::Create<'_> =
        &|parts| Ok(Box::new(Qemu::start(parts, &interrupts).map_err(io::Error::other)?));
    // SAFETY: the process has opened nothing yet, so it has inherited all descriptors.
    let end = unsafe { emulated::run(config, interrupts.clone(), create) };
    process::exit(process::finish(end))
}
