//! `cp`: copies files and folders between this computer and VMs, by the rules of `docker cp`.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use blixard_copy::pack::{Source, name_of, pack};
use blixard_copy::place::Mode;
use blixard_copy::program::Request;
use blixard_copy::unpack::Destination;
use clap::Args;
use tokio::io::AsyncWriteExt;

use crate::error::CliError;
use crate::options::vm::parse_vm;
use crate::output::progress::Progress;
use crate::remote::context::Context;
use crate::remote::exec::open;
use crate::remote::rescue::while_running;
use crate::remote::saved::{is_saved, unchangeable, while_shown};
use crate::remote::transfer::{self, Count};
use crate::units::show_bytes;

/// Bytes between two VMs that may wait until they are written.
const BETWEEN: usize = 1 << 20;

/// Options of `cp`.
#[derive(Debug, Args)]
pub struct CopyOptions {
    /// Keep user and group of the files, by number
    ///
    /// Otherwise the files belong to root in a VM, and to you on this computer.
    #[arg(short, long)]
    pub archive: bool,
    /// If SOURCE is a symbolic link, copy what it leads to
    #[arg(short = 'L', long)]
    pub follow_link: bool,
    /// File or folder: VM:/PATH, a path of this computer, or - for a tar on standard input
    ///
    /// NAME@SNAPSHOT:/PATH is in a snapshot of a VM or volume, NAME@ID:/PATH in a backup, and
    /// NAME@backup:/PATH in the newest backup.
    pub source: OsString,
    /// Where it goes: VM:/PATH, a path of this computer, or - for a tar on standard output
    pub destination: OsString,
}

/// One side of a copy.
#[derive(Debug, PartialEq, Eq)]
pub enum Side {
    Vm(String, PathBuf),
    Here(PathBuf),
    Stream,
}

impl Side {
    /// As in Docker, a colon separates VM and path, unless the text begins with `/` or `.`.
    pub fn parse(text: &OsStr) -> Result<Self, CliError> {
        let bytes = text.as_bytes();
        let colon = bytes.iter().position(|byte| *byte == b':');
        let parts = colon.and_then(|at| bytes.split_at_checked(at)).filter(|_| !bytes.starts_with(b"/"));
        let Some((vm, path)) = parts.filter(|_| !bytes.starts_with(b".")) else {
            return Ok(if bytes == b"-" { Self::Stream } else { Self::Here(text.into()) });
        };
        let path = path.trim_prefix(b":");
        match str::from_utf8(vm) {
            Ok(vm) if !vm.is_empty() && !path.is_empty() => {
                let Ok(name) = parse_vm(vm);
                Ok(Self::Vm(name, OsStr::from_bytes(path).into()))
            }
            _ => Err(CliError::Usage {
                message: format!("{:?} has no VM or no path", text.to_string_lossy()),
                suggestion: "VM:/PATH, or ./FILE for a file of this computer with a colon in its name".into(),
            }),
        }
    }
}

/// `cp`.
pub async fn cp(context: &Context, options: &CopyOptions) -> Result<u8, CliError> {
    let (source, destination) = (Side::parse(&options.source)?, Side::parse(&options.destination)?);
    if destination == Side::Stream && io::stdout().is_terminal() {
        return Err(CliError::Usage {
            message: "the tar would be written to the terminal".into(),
            suggestion: "blixard cp VM:/PATH - | tar -t".into(),
        });
    }
    let mut vms: Vec<&str> = vec![];
    for side in [&source, &destination] {
        if let Side::Vm(name, _) = side
            && !vms.contains(&name.as_str())
        {
            vms.push(name);
        }
    }
    if vms.is_empty() {
        return Err(CliError::Usage {
            message: "neither side is in a VM".into(),
            suggestion: "blixard cp FILE VM:/PATH, or blixard cp VM:/PATH FILE".into(),
        });
    }
    if let Side::Vm(name, _) = &destination
        && is_saved(name)
    {
        return Err(unchangeable(name));
    }
    vms.retain(|name| !is_saved(name));
    let copy = async |source: &Side| {
        let progress =
            Progress::start(context.output, &format!("copying to {}", options.destination.to_string_lossy()));
        let count = Count::new(&progress);
        one(context, options, source, &destination, &count).await?;
        let size = show_bytes(count.get());
        progress.finish(&format!("copied {size} to {}", options.destination.to_string_lossy()));
        Ok(0)
    };
    match &source {
        Side::Vm(name, path) if is_saved(name) => {
            let shown = async |vm: &str| {
                let source = Side::Vm(vm.into(), path.clone());
                copy(&source).await
            };
            while_running(context, &vms, || while_shown(context, name, path, shown)).await
        }
        _ => while_running(context, &vms, || copy(&source)).await,
    }
}

async fn one(
    context: &Context,
    options: &CopyOptions,
    source: &Side,
    destination: &Side,
    count: &Count,
) -> Result<(), CliError> {
    let reads = |path: &Path| Request::Send { path: path.into(), follows: options.follow_link };
    let writes = |path: &Path, mode, keeps_owners| Request::Receive { path: path.into(), mode, keeps_owners };
    match (source, destination) {
        (Side::Vm(name, path), Side::Here(to)) => {
            let vm = context.vm(name);
            let stream = open(context, vm).await?;
            let to = Destination {
                path: to.clone(),
                mode: Mode::Copy,
                keeps_owners: options.archive,
                is_careful: true,
                name: name_of(path).map(<[u8]>::to_vec),
            };
            match transfer::receive(vm, stream, &reads(path), count.clone(), to).await? {
                0 => {}
                devices => context.output.note(&format!("Left out {devices} device files of the VM.")),
            }
            Ok(())
        }
        (Side::Vm(name, path), Side::Stream) => {
            let vm = context.vm(name);
            let mut stdout = tokio::io::stdout();
            let stream = open(context, vm).await?;
            let take = async |bytes: &[u8]| {
                count.add(bytes.len());
                stdout.write_all(bytes).await
            };
            transfer::run(vm, stream, &reads(path), None::<tokio::io::Empty>, take).await?;
            stdout.flush().await.map_err(CliError::Output)
        }
        (Side::Vm(from, path), Side::Vm(to, target)) => {
            let (from, to) = (context.vm(from), context.vm(to));
            let (output, input) = (open(context, from).await?, open(context, to).await?);
            let (mut pipe, end) = tokio::io::duplex(BETWEEN);
            let (read, request) = (reads(path), writes(target, Mode::Copy, options.archive));
            let sending = async {
                let take = async |bytes: &[u8]| {
                    count.add(bytes.len());
                    pipe.write_all(bytes).await
                };
                let sent = transfer::run(from, output, &read, None::<tokio::io::Empty>, take).await;
                // The other guest sees that the stream has ended.
                drop(pipe);
                sent
            };
            let receiving = transfer::run(to, input, &request, Some(end), async |_nothing: &[u8]| Ok(()));
            match tokio::join!(sending, receiving) {
                // The other side has ended early, and knows why.
                (Err(CliError::Output(_)), Err(error)) | (Err(error), _) => Err(error),
                (Ok(()), received) => received,
            }
        }
        (Side::Here(path), Side::Vm(name, to)) => {
            let vm = context.vm(name);
            let source = Source::new(path, options.follow_link);
            let request = writes(to, Mode::Copy, options.archive);
            let stream = open(context, vm).await?;
            transfer::send(vm, stream, &request, count.clone(), move |out| Ok(pack(&source, out)?)).await
        }
        (Side::Stream, Side::Vm(name, to)) => {
            let vm = context.vm(name);
            let stream = open(context, vm).await?;
            let read = |error| CliError::local("cannot read the tar on standard input", error);
            let source = move |out: &mut dyn io::Write| {
                let mut input = blixard_images::Decoder::new(io::stdin()).map_err(read)?;
                io::copy(&mut input, out).map(|_length| ()).map_err(read)
            };
            // The user has chosen the owners in a tar.
            transfer::send(vm, stream, &writes(to, Mode::Extract, true), count.clone(), source).await
        }
        (Side::Here(_) | Side::Stream, Side::Here(_) | Side::Stream) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_colon_separates_vm_and_path_unless_the_path_is_explicit() {
        let vm = |vm: &str, path: &str| Side::Vm(vm.into(), path.into());
        for (text, side) in [
            ("web:/etc/hosts", vm("web", "/etc/hosts")),
            ("web:etc/a:b", vm("web", "etc/a:b")),
            ("web:/", vm("web", "/")),
            ("./a:b", Side::Here("./a:b".into())),
            ("/a:b", Side::Here("/a:b".into())),
            ("../a:b", Side::Here("../a:b".into())),
            ("file", Side::Here("file".into())),
            ("-", Side::Stream),
        ] {
            assert_eq!(Side::parse(text.as_ref()).unwrap(), side, "{text}");
        }
        for text in ["web:", ":/path", ":"] {
            assert_eq!(Side::parse(text.as_ref()).unwrap_err().code(), 2, "{text}");
        }
        let odd = Side::parse(OsStr::from_bytes(b"web:/\xff")).unwrap();
        assert_eq!(odd, Side::Vm("web".into(), OsStr::from_bytes(b"/\xff").into()));
    }

    #[test]
    fn a_vm_can_be_named_as_in_kubectl() {
        assert_eq!(Side::parse(OsStr::new("pod/web:/etc")).unwrap(), Side::Vm("web".into(), "/etc".into()));
    }
}
