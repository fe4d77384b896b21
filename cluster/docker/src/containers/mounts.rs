//! Reads the mounts of a new container. They follow the rules of `run -v`.

use std::collections::BTreeMap;
use std::path::Path;

use blixard_cli_base::options::mounts::MountOptions;
use blixard_manifest::local::folder::{clean, is_path};
use blixard_manifest::local::host_paths::is_docker_socket;
use blixard_manifest::syntax::mounts::Source;

use super::line::Line;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::fields::Fields;
use crate::gateway::{Caller, Gateway};
use crate::volumes::{Wanted, check_driver};

/// Where Docker's socket usually is.
pub const SOCKET: &str = "/var/run/docker.sock";

/// Returns the volumes for which the request has labels, or no name.
pub fn read(host: &mut Fields, line: &mut Line) -> Result<Vec<Wanted>> {
    line.texts(host, "Binds volume")?;
    for (path, options) in host.take::<BTreeMap<String, String>>("Tmpfs")? {
        line.add(&host.path("Tmpfs"), "tmpfs", format!("{path}:{options}"));
    }
    let mut volumes = Vec::new();
    for mount in host.parts("Mounts")? {
        let keys = keys(mount, &mut volumes)?;
        let quoted = keys.iter().map(|key| format!("\"{}\"", key.replace('"', "\"\"")));
        line.add(&host.path("Mounts"), "mount", Vec::from_iter(quoted).join(","));
    }
    Ok(volumes)
}

/// The keys of `--mount`.
fn keys(mut mount: Fields, volumes: &mut Vec<Wanted>) -> Result<Vec<String>> {
    let (kind, mut source) = (mount.take::<String>("Type")?, mount.text("Source")?);
    let mut keys = vec![format!("type={kind}"), format!("dst={}", mount.take::<String>("Target")?)];
    keys.extend(mount.take::<bool>("ReadOnly")?.then(|| "readonly".into()));
    let (mut bind, mut tmpfs) = (mount.part("BindOptions")?, mount.part("TmpfsOptions")?);
    keys.extend(bind.text("Propagation")?.map(|how| format!("bind-propagation={how}")));
    keys.extend(bind.take::<bool>("CreateMountpoint")?.then(|| "bind-create-src".into()));
    // A VM has a whole tree read-only, which is at least what these ask for.
    bind.ignore("ReadOnlyNonRecursive ReadOnlyForceRecursive");
    keys.extend(tmpfs.number("SizeBytes")?.map(|bytes| format!("tmpfs-size={bytes}")));
    keys.extend(tmpfs.number("Mode")?.map(|mode| format!("tmpfs-mode={mode:o}")));
    let mut volume = mount.part("VolumeOptions")?;
    keys.extend(volume.take::<bool>("NoCopy")?.then(|| "volume-nocopy".into()));
    keys.extend(volume.text("Subpath")?.map(|path| format!("volume-subpath={path}")));
    let (mut driver, labels) = (volume.part("DriverConfig")?, volume.take("Labels")?);
    check_driver(&mut driver, "Name")?;
    if kind == "volume" {
        let wanted = match source {
            Some(name) => Wanted { name, labels, ..Wanted::default() },
            None => Wanted::anonymous(labels)?,
        };
        source = Some(wanted.name.clone());
        volumes.push(wanted);
    }
    keys.extend(source.map(|source| format!("src={source}")));
    mount.ignore("Consistency");
    [bind, tmpfs, driver, volume, mount].into_iter().try_for_each(Fields::finish).map(|()| keys)
}

/// Adds the volumes and binds of `CONTAINER[:ro]`.
pub async fn inherit(gateway: &Gateway, from: &str, mounts: &mut MountOptions) -> Result<()> {
    let (name, mode) = from.split_once(':').unwrap_or((from, "rw"));
    let other = Container::find(gateway, name).await?;
    let all = &other.vm.attachments;
    let unnamed = all.shares.iter().any(|share| share.offered_path().is_none());
    if !matches!(mode, "ro" | "rw") || unnamed || !all.anonymous.is_empty() || !all.copies.is_empty() {
        return Err(Error::invalid(format!(
            "HostConfig.VolumesFrom: {from}: only volumes and shared folders can be passed on, with :ro or :rw"
        )));
    }
    let source = |from: String, to: &String, read_only: bool| Source {
        from,
        to: to.clone(),
        read_only: read_only || mode == "ro",
        ..Source::default()
    };
    let volumes = other.mounts().map(|it| Source {
        subpath: it.subpath.clone(),
        ..source(it.volume.clone(), &it.path, it.read_only)
    });
    let folders = all.shares.iter().filter_map(|it| Some(source(it.offered_path()?, &it.path, it.read_only)));
    let sockets = all.docker_sockets.iter().map(|it| source(SOCKET.into(), &it.path, it.read_only));
    volumes.chain(folders).chain(sockets).for_each(|source| add(mounts, source));
    Ok(())
}

/// Adds a mount, unless its path has one.
fn add(mounts: &mut MountOptions, source: Source) {
    if mounts.paths().all(|path| *path != source.to) {
        mounts.volumes.push(source);
    }
}

/// Adds anonymous volumes.
pub fn declare<'a>(mounts: &mut MountOptions, paths: impl Iterator<Item = &'a String>) {
    for to in paths.filter_map(|path| clean(&format!("/{path}")).ok()) {
        add(mounts, Source { to, ..Source::default() });
    }
}

/// Gives each anonymous volume a name, by which Compose passes it on to the next container.
pub fn name_anonymous(mounts: &mut MountOptions, volumes: &mut Vec<Wanted>) -> Result<()> {
    for source in mounts.volumes.iter_mut().filter(|source| source.from.is_empty()) {
        let wanted = Wanted::anonymous(BTreeMap::new())?;
        source.from.clone_from(&wanted.name);
        volumes.push(wanted);
    }
    Ok(())
}

/// Checks the paths of binds before anything looks at them.
pub fn check_binds(caller: &Caller, mounts: &mut MountOptions) -> Result<()> {
    for source in mounts.volumes.iter_mut().chain(&mut mounts.mount).filter(|it| is_path(&it.from)) {
        let from = Path::new(&source.from);
        match caller {
            _ if !from.is_absolute() => {
                return Err(Error::invalid(format!(
                    "the source of a bind must be absolute: {}",
                    source.from
                )));
            }
            // Testcontainers mounts the socket that it uses itself.
            Caller::User { socket } if socket == from => source.from = SOCKET.into(),
            Caller::Guest { .. } if !is_docker_socket(from) => {
                return Err(Error::invalid(format!(
                    "{}: a VM cannot give its containers files of a host; use a volume, or copy the files in",
                    source.from
                )));
            }
            _ => {}
        }
    }
    Ok(())
}
