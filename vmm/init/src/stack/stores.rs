//! Leads the files of a client to their stores, which no path of the guest reaches. The program that copies
//! them starts with the store as its working directory.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use blixard_copy::delivery::{Delivery, READ_ONLY, Step, WRITABLE};
use blixard_copy::place::Mode;
use blixard_copy::program::{NAME, Request};
use blixard_copy::tree;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::stack::stored_name;

use super::lock;
use crate::open_folder::path_of;

/// The stores of a guest.
#[derive(Clone)]
pub struct Stores {
    /// The top of the VM's disk.
    pub(super) disk: Arc<File>,
    /// The top of each volume that takes files, by the path of its mount.
    pub(super) volumes: BTreeMap<String, Arc<File>>,
}

impl Stores {
    /// The command that runs instead, if this one delivers files. While the workload waits, clients of
    /// version 0.1.0 do that by replacing a path.
    ///
    /// # Errors
    /// The guest has no such store.
    pub fn redirect(&self, command: &Command, waits: bool) -> io::Result<Option<Command>> {
        let older = || replacement(&command.args).filter(|_| waits);
        let Some(delivery) = Delivery::from_args(&command.args).or_else(older) else { return Ok(None) };
        let store = match delivery.store.as_str() {
            name @ (WRITABLE | READ_ONLY) => path_of(&self.disk).join(name),
            path => match self.volumes.get(path) {
                Some(top) => path_of(top),
                None => return Err(io::Error::other(format!("the VM was started without a copy at {path}"))),
            },
        };
        tree::make_folders(&store)?;
        let cwd = store.to_string_lossy().into_owned();
        Ok(Some(Command { args: delivery.to_args(), cwd, ..command.clone() }))
    }
}

fn replacement(args: &[String]) -> Option<Delivery> {
    args.first().filter(|name| *name == NAME)?;
    let Request::Receive { path, mode: Mode::Replace, .. } =
        Request::from_args(args.iter().map(OsString::from))?
    else {
        return None;
    };
    let subpath = stored_name(path.to_str()?);
    Some(Delivery { step: Step::Whole, store: WRITABLE.into(), subpath, digest: String::new() })
}

/// Carries out a delivery in the program that copies files.
///
/// # Errors
/// See [`Delivery::run`].
pub fn receive(delivery: &Delivery) -> io::Result<()> {
    let top = Path::new(".");
    lock::alone(top, || delivery.run(top, io::stdin().lock(), io::stdout().lock()).map_err(io::Error::other))
}
