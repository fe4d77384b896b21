//! The program `blixard-fs`. It serves one folder to one VM as a vhost-user device, and ends with its
//! connection.

mod confine;
mod device;
mod files;
mod options;
mod owners;
mod pages;
mod peers;
mod queues;
mod request;
mod saved;
mod view;

use std::fmt::Display;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::process::ExitCode;

use files::Files;
use options::Options;
use owners::Owners;
use peers::Peers;
use view::View;

/// At most so many descriptors are not for nodes and handles, but for locks and the daemon itself.
const RESERVE_MAX: u64 = 16_384;

fn cannot<E: Display>(what: &str) -> impl Fn(E) -> String {
    move |error| format!("cannot {what}: {error}")
}

fn main() -> ExitCode {
    let Err(problem) = run() else { return ExitCode::SUCCESS };
    let _ = writeln!(io::stderr(), "{problem}");
    ExitCode::FAILURE
}

fn run() -> Result<(), String> {
    let options = Options::parse(std::env::args_os().skip(1))?;
    confine::close_inherited().map_err(cannot("close inherited descriptors"))?;
    let listener = match &options.socket {
        Some(path) => UnixListener::bind(path),
        None => io::stdin().as_fd().try_clone_to_owned().map(UnixListener::from),
    };
    let listener = listener.map_err(cannot("listen"))?;
    let limit = virtiofsd::limits::setup_rlimit_nofile(None).map_err(cannot("allow more open files"))?;
    confine::enter(&options.folder).map_err(cannot("make the folder its root"))?;
    confine::give_up_rights(&options).map_err(cannot("give up its rights"))?;
    confine::calls::restrict(&options).map_err(cannot("install its seccomp filter"))?;
    let owners = options.user.map(|user| Owners::new(user.uid));
    let files = Files::new(limit - RESERVE_MAX.min(limit / 4), owners).map_err(cannot("open the folder"))?;
    let peers = Peers::new().map_err(cannot("watch the folder"))?;
    device::serve(Box::leak(Box::new(View::new(files, peers))), listener).map_err(cannot("serve the VM"))
}
