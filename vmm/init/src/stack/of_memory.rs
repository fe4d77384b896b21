//! The layers that lie in memory: tmpfs, secrets and Docker's socket.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use blixard_copy::tree;
use blixard_vmm_api::guest::GuestConfig;
use blixard_vmm_api::guest::secret::FOLDER;
use blixard_vmm_api::guest::stack::{SecretFile, Tmpfs};
use nix::mount::MsFlags;

use super::Stack;
use super::layer::Layer;
use crate::open_folder::path_of;
use crate::secrets::Folders;
use crate::{docker_socket, users};

const SAFE: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);

/// Flags and data for mount(2), with Docker's defaults. `below` is the mode of the folder that is covered.
fn options(tmpfs: &Tmpfs, below: Option<u32>) -> (MsFlags, String) {
    let mut flags = SAFE;
    let mut data = vec![format!("mode={:o}", tmpfs.mode.or(below).unwrap_or(0o1777) & 0o7777)];
    data.extend(tmpfs.size_bytes.map(|bytes| format!("size={bytes}")));
    data.extend(tmpfs.uid.map(|uid| format!("uid={uid}")));
    data.extend(tmpfs.gid.map(|gid| format!("gid={gid}")));
    for option in &tmpfs.options {
        match option.as_str() {
            "exec" => flags.remove(MsFlags::MS_NOEXEC),
            "suid" => flags.remove(MsFlags::MS_NOSUID),
            "dev" => flags.remove(MsFlags::MS_NODEV),
            "noatime" => flags.insert(MsFlags::MS_NOATIME),
            "nodiratime" => flags.insert(MsFlags::MS_NODIRATIME),
            "strictatime" => flags.insert(MsFlags::MS_STRICTATIME),
            _ => data.push(option.clone()),
        }
    }
    (flags, data.join(","))
}

impl Stack {
    pub(super) fn add_tmpfs(&mut self, tmpfs: &Tmpfs) -> io::Result<()> {
        let (flags, data) = options(tmpfs, std::fs::metadata(&tmpfs.path).ok().map(|it| it.mode()));
        let top = self.hidden.mount("tmpfs", "tmpfs", flags, &data)?;
        self.add(Layer::new(&tmpfs.path, &top, "", tmpfs.read_only));
        Ok(())
    }

    /// The socket belongs to the workload's user. On a host of Docker, `--group-add` opens it to a process
    /// that changes its user, so it gets the first of these groups.
    pub(super) fn add_docker_sockets(&mut self, config: &GuestConfig) -> io::Result<()> {
        const NAME: &str = "docker.sock";
        let top = self.hidden.mount("docker", "tmpfs", SAFE, "mode=0700")?;
        docker_socket::serve(UnixListener::bind(path_of(&top).join(NAME))?)?;
        let workload = config.workload.clone().unwrap_or_default();
        let look_up = |user: &str| users::look_up(Path::new("/"), user).ok();
        let owner = look_up(&workload.user);
        let added = workload.process.group_add.first().and_then(|group| look_up(&format!(":{group}")));
        let access = [owner.as_ref().map(|it| it.uid), added.or(owner).map(|it| it.gid), Some(0o660)];
        for socket in &config.stack.docker_sockets {
            self.add(Layer { access, ..Layer::new(&socket.path, &top, NAME, false) });
        }
        Ok(())
    }

    /// Adds the layers for the secrets with these file names, and returns where they have to be written.
    /// With `mounts_run`, the workload would mount `/run` over them unless it is a mount.
    ///
    /// # Errors
    /// The guest has no memory for them.
    pub fn add_secrets(
        &mut self,
        names: &[&str],
        files: &[SecretFile],
        mounts_run: bool,
    ) -> io::Result<Folders> {
        if mounts_run && std::fs::metadata("/run")?.dev() == std::fs::metadata("/")?.dev() {
            let options = vec!["exec".into()];
            self.add_tmpfs(&Tmpfs { path: "/run".into(), mode: Some(0o755), options, ..Tmpfs::default() })?;
        }
        // ramfs is never written to swap space.
        let top = self.hidden.mount("secrets", "ramfs", SAFE, "mode=0755")?;
        let folder = Path::new(FOLDER);
        let is_taken = self.layers.iter().any(|it| it.path == folder && !it.read_only && !it.is_optional);
        let mut mounted = Vec::new();
        for name in names {
            let own = files.iter().find(|file| file.name == *name).and_then(|file| file.path.as_deref());
            if own.is_some() || is_taken {
                self.add(Layer::new(folder.join(own.unwrap_or(name)), &top, name, true));
                mounted.push((*name).to_owned());
            }
        }
        // No secret has a name that begins with a dot.
        let usual = path_of(&top).join(".usual");
        if mounted.len() < names.len() {
            if folder.is_dir() {
                tree::copy(folder, &usual).map_err(io::Error::other)?;
            }
            self.add(Layer::new(folder, &top, ".usual", false));
        }
        tree::make_folders(&usual)?;
        Ok(Folders { usual: File::open(usual)?, apart: top.try_clone()?, mounted, files: files.to_vec() })
    }
}
