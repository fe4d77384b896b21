//! Rows about snapshots and restores. The files are on a file system in memory, so that the disk has no
//! influence.

use std::fs::{self, OpenOptions};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

use super::guest::Guest;
use super::program::{Kind, Program, Running, Shape};
use super::talk::{ask, http};
use super::{Bench, VmmError, ms};
use crate::compare::{Better, Comparison};

/// The files of a program's snapshot, and the socket of the VM that it is taken from.
struct Place {
    socket: PathBuf,
    state: PathBuf,
    memory: PathBuf,
}

impl Place {
    fn of(bench: &Bench, program: &Program) -> Self {
        let folder = bench.memory_folder();
        let name = |what: &str| {
            folder.join(format!("{}-{what}", program.path.display().to_string().replace('/', "_")))
        };
        Self { socket: name("socket"), state: name("state"), memory: name("memory") }
    }
}

/// Starts a VM that receives requests on the socket of `place`.
fn start(bench: &Bench, program: &Program, shape: &Shape, place: &Place) -> Result<Running, VmmError> {
    // Remove the socket of an earlier VM, if there is one.
    let _ = fs::remove_file(&place.socket);
    let mut vm = Running::start(program.command_with_socket(shape, bench.folder(), &place.socket)?)?;
    vm.hears("B")?;
    Ok(vm)
}

/// Writes a full snapshot. Returns how long it took.
fn save(program: &Program, place: &Place) -> Result<Duration, VmmError> {
    let begun = Instant::now();
    match program.kind {
        Kind::Blixard => {
            let create = |path: &PathBuf| -> Result<OwnedFd, VmmError> {
                let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path);
                file.map(Into::into).map_err(|e| VmmError::file(path, e))
            };
            ask(
                &place.socket,
                &json!({"snapshot": "full"}),
                &[create(&place.state)?, create(&place.memory)?],
            )?;
        }
        Kind::Firecracker | Kind::CloudHypervisor => {
            http(&place.socket, "PATCH", "/vm", &json!({"state": "Paused"}))?;
            let files = json!({
                "snapshot_type": "Full", "snapshot_path": place.state, "mem_file_path": place.memory,
            });
            http(&place.socket, "PUT", "/snapshot/create", &files)?;
        }
    }
    Ok(begun.elapsed())
}

/// Restores the snapshot in a new process. Returns the time until the guest's first byte.
fn restore(program: &Program, place: &Place) -> Result<Duration, VmmError> {
    let mut command = Command::new(program.starter());
    match program.kind {
        Kind::Blixard => {
            let mut files = place.state.clone().into_os_string();
            files.push(",");
            files.push(&place.memory);
            command.args(["run", "--no-stdin", "--boot-timer", "--restore"]).arg(files);
        }
        Kind::Firecracker | Kind::CloudHypervisor => {
            let _ = fs::remove_file(&place.socket);
            command.args(["--level", "Error", "--log-path", "/dev/null", "--boot-timer"]);
            command.arg("--api-sock").arg(&place.socket);
        }
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut vm = Running::start(command)?;
    if program.kind == Kind::Firecracker {
        let load = json!({
            "snapshot_path": place.state,
            "mem_backend": {"backend_path": place.memory, "backend_type": "File"},
            "resume_vm": true,
        });
        http(&place.socket, "PUT", "/snapshot/load", &load)?;
    }
    vm.hears(".")
}

/// Measures snapshot and restore, with the programs alternating.
pub fn snapshots(bench: &Bench, table: &mut Comparison) -> Result<(), VmmError> {
    let idle = bench.shape(Guest::DirtiesAndIdles)?;
    let prints = bench.shape(Guest::Prints)?;
    for _ in 0..bench.options.restores.div_ceil(3) {
        for (column, program) in bench.programs.iter().enumerate() {
            let place = Place::of(bench, program);
            let vm = start(bench, program, &idle, &place)?;
            let took = ms(save(program, &place)?);
            drop(vm);
            let row = "full snapshot of an idle VM, 16 of 128 MiB written";
            table.add(row, "ms", Better::Less(0.2), column, took);
            let bytes = fs::metadata(&place.memory).map_err(|e| VmmError::file(&place.memory, e))?;
            let kib =
                f64::from(u32::try_from(std::os::unix::fs::MetadataExt::blocks(&bytes) / 2).unwrap_or(0));
            table.add("  room that its memory file takes", "KiB", Better::Less(0.2), column, kib);
        }
    }
    for program in &bench.programs {
        let place = Place::of(bench, program);
        let vm = start(bench, program, &prints, &place)?;
        save(program, &place)?;
        drop(vm);
    }
    for round in 0..=bench.options.restores {
        for (column, program) in bench.programs.iter().enumerate() {
            let took = restore(program, &Place::of(bench, program))?;
            if round > 0 {
                let row = "fresh process: start, load, resume → first byte";
                table.add(row, "ms", Better::Less(0.4), column, ms(took));
            }
        }
    }
    Ok(())
}
