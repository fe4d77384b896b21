//! Starts the `blixard-fs` processes of a VM. They end by themselves if the launch fails after that.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use blixard_agent_api::plan::SharePlan;
use blixard_agent_api::{MountPlan, VmPlan};

use crate::failure::Failure;
use crate::host::Host;
use crate::named::{attach, shared};
use crate::share::daemon::{self, Owners, Served};
use crate::share::devices::{self, Source};
use crate::share::offers::Recorded;
use crate::share::{declared, helper, tree};
use crate::upgrade::local_locks;

/// Returns the connections for the VMM. A guest that boots never has [`local_locks`].
pub(super) fn start_daemons(host: &Host, plan: &VmPlan, local_locks: bool) -> Result<Vec<OwnedFd>, Failure> {
    let sockets = host.config.sockets_of(plan.vm);
    let start = |(_, source): (String, Source<'_>)| {
        if !host.config.fs.is_file() {
            return Err(Failure::permanent(format!("this host cannot share files; {}", daemon::FIX)));
        }
        let (what, served) = match source {
            Source::Volume(mount) => {
                (format!("the volume {}", attach::usable(host, mount.volume.untyped())?), volume(host, mount))
            }
            Source::Share(name, None, parts) => {
                (format!("the share {name}"), share(host, plan, name, &parts))
            }
            Source::Share(id, Some(user), parts) => {
                let path = parts.first().map(|part| part.path.as_str()).unwrap_or_default();
                (format!("the folder at {path}"), offer(host, plan, user, id, &parts))
            }
        };
        let limit = |pid| match &host.cgroups {
            Ok(Some(cgroups)) => cgroups.move_into(plan.vm, pid).map_err(io::Error::other),
            _ => Ok(()),
        };
        let name = if local_locks { local_locks::CONTINUING } else { helper::DAEMON };
        let started = served.and_then(|served| {
            local_locks::mark(&sockets, local_locks)?;
            let (pid, connection) = daemon::start(&host.config.fs, name, &served, &sockets, limit)?;
            local_locks::check(pid, local_locks).map(|()| connection)
        });
        started.map_err(|error| Failure {
            reason: format!("cannot serve {what}: {error}"),
            ..Failure::of(&error)
        })
    };
    devices::planned(plan).into_iter().map(start).collect()
}

fn volume(host: &Host, mount: &MountPlan) -> io::Result<Served> {
    let mounted = shared::mount(host, mount.volume.untyped())?;
    // An agent may have died while the volume grew.
    if let Err(error) = mounted.fill_volume() {
        tracing::debug!(volume = %mount.volume, %error, "cannot fit the file system to its volume");
    }
    Ok(Served { tree: mounted.into_tree(), read_only: mount.read_only, owners: Owners::Guest, parts: vec![] })
}

fn refused(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

/// The subpaths, and whether each is read-only.
fn subpaths(parts: &[&SharePlan], read_only: bool) -> io::Result<Vec<(String, bool)>> {
    if read_only && parts.iter().any(|part| !part.read_only) {
        return Err(refused("it is read-only; mount it with :ro".into()));
    }
    Ok(parts.iter().map(|part| (part.subpath.clone(), part.read_only)).collect())
}

fn share(host: &Host, plan: &VmPlan, name: &str, parts: &[&SharePlan]) -> io::Result<Served> {
    let (sharing, _) = declared::read(&host.config);
    let share = sharing.find(name, &plan.project).ok_or_else(|| {
        refused(format!("this host does not offer it to the project {}; see blixard share ls", plan.project))
    })?;
    let parts = subpaths(parts, share.read_only)?;
    let tree = tree::open(Path::new(&share.path)).and_then(|place| tree::of(place.as_fd()));
    let tree = tree.map_err(|error| refused(format!("{}: {error}", share.path)))?;
    Ok(Served { tree, read_only: share.read_only, owners: Owners::Declared(share.uid, share.gid), parts })
}

fn offer(host: &Host, plan: &VmPlan, user: u32, id: &str, parts: &[&SharePlan]) -> io::Result<Served> {
    let recorded = Recorded::take(&host.config.state, user, id, &plan.project)?;
    let (read_only, path) = (recorded.offer.read_only, &recorded.offer.path);
    let parts = subpaths(parts, read_only)?;
    let tree = recorded.open().and_then(|place| tree::of(place.as_fd()));
    let tree = tree.map_err(|error| refused(format!("{path}: {error}")))?;
    Ok(Served { tree, read_only, owners: Owners::Of(recorded.account), parts })
}
