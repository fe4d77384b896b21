//! Options of `run` for mounts: `-v`, `--mount` and `--tmpfs`, as in Docker.

use blixard_api::attachments::{Attachments, DiskCopy, DockerSocket, Mount, Tmpfs};
use blixard_manifest::local::folder::{Folder, is_path};
use blixard_manifest::local::host_paths::{is_docker_socket, is_needless, is_setting, refusal};
use blixard_manifest::syntax::mounts::{Source, parse_mount, parse_volume};
use blixard_manifest::syntax::tmpfs::{parse_bytes, parse_tmpfs};
use clap::Args;

use crate::error::CliError;

/// Mounts of a VM.
#[derive(Debug, Args)]
#[command(next_help_heading = "Volumes")]
pub struct MountOptions {
    /// Volume, which is created if it does not exist, or a folder or file of this computer; size=20G sets the
    /// size of a new volume
    ///
    /// The forms are `NAME:/PATH`, `NAME:/PATH:size=20G`, `./FOLDER:/PATH`, and `/PATH` for an anonymous
    /// volume. With `:ro` the VM cannot write there. With `:nocopy` an empty volume does not get the image's
    /// files. `:storage=NAME` puts a new volume on another storage than the VM's disk. A folder is shared
    /// if this computer is the VM's host; otherwise it needs `:ro` or `:copy`, and is copied. With `:copy` it
    /// is always copied. `/var/run/docker.sock:/PATH` gives the VM Docker's API for its own project.
    #[arg(short = 'v', long = "volume", value_name = "SOURCE:/PATH[:ro]", value_parser = parse_volume)]
    pub volumes: Vec<Source>,
    /// The same in the other form of Docker: type=volume,src=NAME,dst=/PATH,readonly
    ///
    /// The types are volume, bind and tmpfs. Further keys are copy, volume-subpath, volume-nocopy, size,
    /// storage, tmpfs-size and tmpfs-mode.
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = parse_mount)]
    pub mount: Vec<Source>,
    /// Empty folder in the VM's memory
    ///
    /// Options are size=64m, mode=1777, uid=N, gid=N, ro, exec, suid and dev.
    #[arg(long, value_name = "/PATH[:OPTIONS]", value_parser = parse_tmpfs)]
    pub tmpfs: Vec<Tmpfs>,
    /// Size of /dev/shm [new VMs: half of the memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub shm_size: Option<u64>,
    /// Let the workload write only to its mounts
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub read_only: Option<bool>,
}

/// Whether it names a folder or file of this computer.
fn is_local(source: &Source) -> bool {
    is_path(&source.from) && !is_docker_socket(source.from.as_ref())
}

impl MountOptions {
    fn all(&self) -> impl Iterator<Item = &Source> {
        self.volumes.iter().chain(&self.mount)
    }

    /// The paths in the guest that these options name.
    pub fn paths(&self) -> impl Iterator<Item = &String> {
        self.all().map(|source| &source.to).chain(self.tmpfs.iter().map(|tmpfs| &tmpfs.path))
    }

    /// Adds all but the paths of this computer.
    pub fn add_to(&self, attachments: &mut Attachments) {
        for source in self.all().filter(|source| !is_path(&source.from)) {
            let Source {
                from: volume, to: path, read_only, size_mib, storage, no_copy, subpath, tmpfs, ..
            } = source.clone();
            if let Some(tmpfs) = tmpfs {
                attachments.tmpfs.push(tmpfs);
            } else if !volume.is_empty() {
                let no_copy = no_copy && path != "/";
                attachments.mounts.push(Mount {
                    volume,
                    path,
                    read_only,
                    size_mib,
                    storage,
                    subpath,
                    no_copy,
                    ..Mount::default()
                });
            } else if no_copy {
                attachments.copies.push(DiskCopy { path, ..DiskCopy::default() });
            } else {
                attachments.anonymous.push(path);
            }
        }
        let sockets = self.all().filter(|source| is_path(&source.from) && !is_local(source));
        let socket = |source: &Source| DockerSocket { path: source.to.clone(), read_only: source.read_only };
        attachments.docker_sockets.extend(sockets.map(socket));
        attachments.tmpfs.extend_from_slice(&self.tmpfs);
        attachments.shm_bytes = self.shm_size.filter(|bytes| *bytes > 0);
        attachments.read_only_root = self.read_only == Some(true);
    }

    /// The folders and files of this computer.
    ///
    /// # Errors
    /// One of `--mount` does not exist, or its path in the VM is not possible.
    pub fn folders(&self) -> Result<Vec<Folder>, CliError> {
        let needed = self.all().filter(|it| is_local(it) && !is_needless(it.from.as_ref(), &it.to));
        let folder = |source: &Source| {
            // A path of the system is refused later, with a better reason.
            let must_exist = source.must_exist && refusal(source.from.as_ref()).is_none();
            let make = if must_exist { Folder::new } else { Folder::optional };
            let is_setting = is_setting(source.from.as_ref());
            let folder = make(&source.from, &source.to, source.read_only || is_setting);
            folder.map(|folder| Folder { asks_copy: source.asks_copy || is_setting, ..folder })
        };
        Ok(needed.map(folder).collect::<Result<_, _>>()?)
    }
}
