//! QEMU as the processor of a VM: starts, pauses and saves it, and reports why it has ended.

use std::fs::File;
use std::io::{self, PipeWriter, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, ensure};
use blixard_vmm::emulated::{Begin, Bus, Emulator, Function, Message, Parts};
use blixard_vmm_api::{ExitReason, VmConfig};
use serde_json::{Value, json};

use crate::driver::Driver;
use crate::interrupts::Interrupts;
use crate::launcher::Invocation;
use crate::monitor::Monitor;
use crate::state::{self, Device};
use crate::vhost::{Backend, Shared};
use crate::{acpi, machine, serial, sys};

/// Most characters of QEMU's messages in an error.
const MESSAGE_CHARS_MAX: usize = 1000;

/// A QEMU process.
pub struct Qemu {
    monitor: Monitor,
    bus: Arc<Bus>,
    shared: Arc<Shared>,
    /// Its standard error.
    log: File,
    /// The file to which it saves its state, and the path that QEMU has for it.
    state: File,
    state_path: String,
}

impl Qemu {
    /// Starts QEMU with stopped vCPUs, and the threads that connect it to the devices.
    pub fn start(parts: Parts<'_>, interrupts: &Arc<Interrupts>) -> Result<Self> {
        let Parts { config, kvm, memory, bus, devices, begin } = parts;
        let shared = Arc::new(Shared { memory, interrupts: interrupts.clone(), is_paused: true.into() });
        let (log, state) = (sys::memory_file(&[])?, sys::memory_file(&[])?);
        let mut invocation = Invocation::default();
        let output = add_serial(&mut invocation, &bus, interrupts.clone())?;
        invocation.pass(log.try_clone()?);
        let state_path = invocation.pass_file(&state)?;
        let (incoming, to_qemu) = io::pipe()?;
        let incoming = invocation.pass(incoming);
        let memory = invocation.pass_file(&shared.memory)?;
        invocation.add(&machine::arguments(config, &memory));
        let devices = add_devices(&mut invocation, devices, &bus, &shared)?;
        add_kernel(&mut invocation, &begin, config)?;

        let (ours, theirs) = UnixStream::pair()?;
        let socket = invocation.pass(theirs);
        invocation.add(&format!("-chardev socket,id=monitor,fd={socket} -mon monitor,mode=control"));
        let (monitor, read) = Monitor::new(ours)?;
        let (memory, messages) = (shared.memory.clone(), log.try_clone()?);
        spawn("monitor", &bus, move |bus| {
            let shutdown = read()?;
            // The console must get the guest's last output before the VM ends.
            let _panicked = output.join();
            bus.mailbox.post(Message::Exit(exit_reason(shutdown.as_deref(), &memory, &messages)?));
            Ok(())
        })?;

        let _request = invocation.request(kvm.into()).context("cannot ask the lab for QEMU")?;
        let qemu = Self { monitor, bus, shared, log, state, state_path };
        qemu.execute("qmp_capabilities", &json!({}))?;
        let (mut saved, boots) = match begin {
            Begin::Restored(saved) => (saved, false),
            Begin::Kernel { .. } => (qemu.save()?, true),
        };
        state::set_devices(&mut saved, &devices)?;
        qemu.load(&saved, to_qemu, incoming)?;
        if boots {
            // QEMU has not loaded the kernel yet, because it expected memory from a migration.
            qemu.execute("system_reset", &json!({}))?;
            qemu.monitor.await_completion();
        }
        qemu.execute("set-action", &json!({ "reboot": "shutdown" }))?;
        Ok(qemu)
    }

    /// Loads a saved state through a pipe, whose other end has this `number` in QEMU.
    fn load(&self, state: &[u8], mut pipe: PipeWriter, number: usize) -> Result<()> {
        let events = json!({ "capabilities": [{ "capability": "events", "state": true }] });
        self.execute("migrate-set-capabilities", &events)?;
        self.execute("migrate-incoming", &json!({ "uri": format!("fd:{number}") }))?;
        pipe.write_all(state).with_context(|| messages(&self.log))?;
        drop(pipe);
        self.monitor.await_completion();
        Ok(())
    }

    fn execute(&self, command: &str, arguments: &Value) -> Result<()> {
        let runs = self.monitor.execute(command, arguments).with_context(|| messages(&self.log))?;
        ensure!(runs, "QEMU has ended: {}", messages(&self.log));
        Ok(())
    }

    fn set_paused(&self, is_paused: bool) {
        // The flag also covers `cont`, because the guest may reset a device before QEMU has replied.
        self.shared.is_paused.store(true, Ordering::SeqCst);
        // If QEMU has ended, the monitor's thread reports why.
        if let Err(error) = self.monitor.execute(if is_paused { "stop" } else { "cont" }, &json!({})) {
            fail(&self.bus, &error);
        }
        self.shared.is_paused.store(is_paused, Ordering::SeqCst);
    }
}

impl Emulator for Qemu {
    fn pause(&self) {
        self.set_paused(true);
    }

    fn resume(&self) {
        self.set_paused(false);
    }

    fn save(&self) -> io::Result<Vec<u8>> {
        // This command needs no Xen. Unlike a migration, it leaves memory out and needs no log of writes.
        let arguments = json!({ "filename": self.state_path, "live": false });
        self.execute("xen-save-devices-state", &arguments).map_err(io::Error::other)?;
        sys::content(&self.state)
    }
}

/// Passes standard input and output. Returns the thread that copies the output.
fn add_serial(
    invocation: &mut Invocation,
    bus: &Arc<Bus>,
    interrupts: Arc<Interrupts>,
) -> io::Result<JoinHandle<()>> {
    // QEMU writes single bytes. A socket would be full after a few hundred, and the guest would lose output.
    let ((stdin, input), (output, stdout)) = (io::pipe()?, io::pipe()?);
    invocation.pass(stdin);
    invocation.pass(stdout);
    spawn("serial-input", bus, move |bus| serial::copy_input(input, bus, &interrupts))?;
    spawn("serial-output", bus, move |bus| serial::copy_output(output, bus))
}

fn add_devices(
    invocation: &mut Invocation,
    devices: Vec<Arc<dyn Function>>,
    bus: &Arc<Bus>,
    shared: &Arc<Shared>,
) -> io::Result<Vec<Device>> {
    let mut added = vec![];
    for driver in devices.into_iter().zip((0..).step_by(4)).filter_map(|(device, at)| Driver::new(device, at))
    {
        let (ours, theirs) = UnixStream::pair()?;
        let socket = invocation.pass(theirs);
        let Driver { kind, queues, queue_size, .. } = driver;
        let device = Device { slot: machine::FIRST_SLOT + added.len(), kind, queues, queue_size };
        invocation.add(&machine::device(&device, socket));
        added.push(device);
        let backend = Backend::new(driver, shared.clone());
        spawn("vhost-user", bus, move |_| backend.serve(&ours))?;
    }
    Ok(added)
}

fn add_kernel(invocation: &mut Invocation, begin: &Begin, config: &VmConfig) -> io::Result<()> {
    let Begin::Kernel { kernel, initramfs } = begin else { return Ok(()) };
    let kernel = invocation.pass_file(kernel)?;
    invocation.add(&format!("-kernel {kernel} -append"));
    invocation.arguments.push(machine::cmdline(config, sys::tsc_khz()));
    if !initramfs.is_empty() {
        let bytes = acpi::join(&[&acpi::archive(), initramfs]);
        let initramfs = invocation.pass_file(&sys::memory_file(&bytes)?)?;
        invocation.add(&format!("-initrd {initramfs}"));
    }
    Ok(())
}

/// Starts a thread whose failure ends the VM.
fn spawn(
    name: &'static str,
    bus: &Arc<Bus>,
    work: impl FnOnce(&Bus) -> Result<()> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let bus = bus.clone();
    let body = move || work(&bus).context(name).unwrap_or_else(|error| fail(&bus, &error));
    thread::Builder::new().name(name.into()).spawn(body)
}

fn fail(bus: &Bus, error: &anyhow::Error) {
    bus.mailbox.post(Message::Exit(ExitReason::Internal { detail: format!("{error:#}") }));
}

fn exit_reason(shutdown: Option<&str>, memory: &File, log: &File) -> io::Result<ExitReason> {
    let ((address, warm), mut flag) = (machine::REBOOT_FLAG, [0; 2]);
    memory.read_exact_at(&mut flag, address)?;
    Ok(match shutdown {
        Some("guest-shutdown") => ExitReason::PowerOff,
        Some("guest-reset") if flag == warm.to_le_bytes() => ExitReason::Reset,
        Some("guest-reset") => {
            ExitReason::GuestFault { detail: "its kernel has crashed, and reset the machine".into() }
        }
        Some("host-signal") => ExitReason::Killed,
        _ => ExitReason::Internal { detail: format!("QEMU has ended: {}", messages(log)) },
    })
}

fn messages(log: &File) -> String {
    let bytes = sys::content(log).unwrap_or_default();
    String::from_utf8_lossy(&bytes).trim().chars().take(MESSAGE_CHARS_MAX).collect()
}
