//! Starts of a peer that take turns with those of the whole product: in its jailer, and many at once.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Instant;

use serde_json::json;

use super::guest::Guest;
use super::program::{Program, Running};
use super::{Scratch, VmmError, ms, small_shape, talk};

/// The user and group of a jailed Firecracker.
const NOBODY: &str = "65534";

fn scratch(folder: &Path) -> Result<Scratch, VmmError> {
    fs::create_dir_all(folder).map_err(|e| VmmError::file(folder, e))?;
    folder.canonicalize().map(Scratch).map_err(|e| VmmError::file(folder, e))
}

/// Milliseconds from the start of Firecracker's jailer to the first byte of a small guest, which three
/// requests configure and start. The VM has no disk, nic or cgroup.
///
/// # Errors
/// A program cannot be started, refuses a request, or its guest prints nothing.
pub fn jailed_first_byte_ms(jailer: &Path, firecracker: &Path, out: &Path) -> Result<f64, VmmError> {
    let base = scratch(&out.join("jail"))?;
    let program = firecracker.canonicalize().map_err(|e| VmmError::file(firecracker, e))?;
    let root = base.0.join(program.file_name().unwrap_or_default()).join("vm/root");
    fs::create_dir_all(&root).map_err(|e| VmmError::file(&root, e))?;
    let shape = small_shape(Guest::Resets, &root)?;
    let kernel = shape.kernel.file_name().unwrap_or_default().to_string_lossy();
    let mut command = Command::new(jailer);
    command.args(["--id", "vm", "--uid", NOBODY, "--gid", NOBODY, "--exec-file"]).arg(&program);
    command.arg("--chroot-base-dir").arg(&base.0).args(["--", "--api-sock", "/api", "--level", "Error"]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut vm = Running::start(command)?;
    let put = |target, body| talk::http(&root.join("api"), "PUT", target, &body);
    put("/machine-config", json!({"vcpu_count": 1, "mem_size_mib": shape.memory_mib}))?;
    put("/boot-source", json!({"kernel_image_path": kernel, "boot_args": shape.cmdline}))?;
    // The guest may print before the reply comes, and end the process before it is sent.
    thread::scope(|scope| {
        let started = scope.spawn(|| put("/actions", json!({"action_type": "InstanceStart"})));
        let heard = vm.hears("A").map(ms);
        drop(vm);
        heard.or_else(|silent| started.join().unwrap_or(Err(VmmError::Thread)).and(Err(silent)))
    })
}

/// Starts `count` bare VMMs at once, each of which creates its TAP. Returns the starts per second until the
/// last guest has printed its first byte.
///
/// # Errors
/// The program cannot be started, or a guest prints nothing.
pub fn rate_with_nics(program: &Program, count: u32, out: &Path) -> Result<f64, VmmError> {
    let base = scratch(&out.join("at-once"))?;
    let mut shape = small_shape(Guest::Idles, &base.0)?;
    let mut commands = vec![];
    for number in 0..count {
        let folder = base.0.join(number.to_string());
        fs::create_dir_all(&folder).map_err(|e| VmmError::file(&folder, e))?;
        shape.devices.tap = Some(format!("bench{number}"));
        commands.push(program.command(&shape, &folder)?);
    }
    let start = |command| Running::start(command).and_then(|mut vm| vm.hears("A").map(|_| vm));
    let begun = Instant::now();
    let all: Result<Vec<Running>, VmmError> = thread::scope(|scope| {
        let threads: Vec<_> = commands.into_iter().map(|it| scope.spawn(move || start(it))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or(Err(VmmError::Thread))).collect()
    });
    let seconds = begun.elapsed().as_secs_f64();
    all.map(|_| f64::from(count) / seconds)
}
