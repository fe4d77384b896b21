//! Starts the virtiofsd processes of a VM. They end by themselves if the launch fails after that.

use std::io;
use std::os::fd::OwnedFd;

use blixard_agent_api::plan::SharePlan;
use blixard_agent_api::{MountPlan, VmPlan};

use crate::failure::Failure;
use crate::host::Host;
use crate::named::{attach, shared};
use crate::share::daemon::{self, Served};
use crate::share::devices::{self, Source};
use crate::share::{declared, tree};

/// Returns the connections for the VMM. Daemons for a guest that `continues` accept a saved state.
pub(super) fn start_daemons(host: &Host, plan: &VmPlan, continues: bool) -> Result<Vec<OwnedFd>, Failure> {
    let start = |(_, source): (String, Source<'_>)| {
        let missing = || Failure::permanent("this host has no virtiofsd; install the package virtiofsd");
        let program = declared::program(&host.config).ok_or_else(missing)?;
        let (what, served) = match source {
            Source::Volume(mount) => {
                (format!("the volume {}", attach::usable(host, mount.volume.untyped())?), volume(host, mount))
            }
            Source::Share(name, parts) => (format!("the share {name}"), share(host, plan, name, &parts)),
        };
        let limit = |pid| match &host.cgroups {
            Ok(Some(cgroups)) => cgroups.move_into(plan.vm, pid).map_err(io::Error::other),
            _ => Ok(()),
        };
        served
            .and_then(|served| {
                daemon::start(program, &served, &host.config.sockets_of(plan.vm), continues, limit)
            })
            .map_err(|error| Failure {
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
    Ok(Served { tree: mounted.into_tree(), read_only: mount.read_only, owner: None, parts: Vec::new() })
}

fn share(host: &Host, plan: &VmPlan, name: &str, parts: &[&SharePlan]) -> io::Result<Served> {
    let refused = |why: String| io::Error::new(io::ErrorKind::PermissionDenied, why);
    let (sharing, _) = declared::read(&host.config);
    let share = sharing.find(name, &plan.project).ok_or_else(|| {
        refused(format!("this host does not offer it to the project {}; see blixard share ls", plan.project))
    })?;
    if share.read_only && parts.iter().any(|part| !part.read_only) {
        return Err(refused("it is read-only; mount it with :ro".into()));
    }
    let tree = tree::of_folder(&share.path).map_err(|error| refused(format!("{}: {error}", share.path)))?;
    let parts = parts.iter().map(|part| (part.subpath.clone(), part.read_only)).collect();
    Ok(Served { tree, read_only: share.read_only, owner: Some((share.uid, share.gid)), parts })
}
