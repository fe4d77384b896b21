//! What follows from the mounts of a VM, and which ones it can have.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use blixard_vmm_api::guest::stack::{PATHS_MAX, stored_name};

use crate::attachments::{Attachments, Mount, Tmpfs};

/// The end of the name of the volume that has the anonymous volumes of a compose service's VM.
pub const ANONYMOUS_SUFFIX: &str = ".anonymous";
/// Longest path in bytes.
const PATH_MAX: usize = 1024;
/// Most bytes of all paths of a VM, which are part of its host's plan.
const ALL_PATHS_MAX: usize = 64 << 10;
/// Longest name of a file in Linux.
const NAME_MAX: usize = 255;
/// Longest digest in bytes.
const DIGEST_MAX: usize = 128;
/// Most further options of a tmpfs.
const OPTIONS_MAX: usize = 16;

impl Mount {
    /// Whether the guest needs write access to the volume. It also fills a mount that the workload only
    /// reads.
    pub fn writes(&self) -> bool {
        !self.read_only || self.create_subpath || self.digest.is_some() || self.fill_from.is_some()
    }

    fn problem(&self) -> Option<&'static str> {
        let is_reserved = |subpath: &str| subpath.starts_with(".blixard");
        match self.subpath.as_deref() {
            _ if self.path == "/" && *self != self.whole(false) => {
                Some("a volume at / cannot be read-only or have other options")
            }
            Some(subpath) if !is_relative(subpath) => Some(SUBPATH),
            Some(subpath) if is_reserved(subpath) => Some("a subpath cannot begin with .blixard"),
            None if self.digest.is_some() || self.create_subpath => {
                Some("digest and create_subpath need a subpath")
            }
            _ if !self.fill_from.as_deref().is_none_or(is_absolute) => {
                Some("fill_from must be an absolute path of at most 1024 bytes without . and ..")
            }
            _ => digest_problem(self.digest.as_deref()),
        }
    }

    fn whole(&self, read_only: bool) -> Self {
        let (volume, path, storage) = (self.volume.clone(), self.path.clone(), self.storage.clone());
        Self { volume, path, read_only, size_mib: self.size_mib, storage, ..Self::default() }
    }
}

const SUBPATH: &str =
    "a subpath must be a relative path of less than 1024 bytes without . and .. and / at the end";

impl Attachments {
    /// One entry for each volume, with the path of its first mount. It is read-only if no mount writes.
    pub fn disks(&self) -> Vec<Mount> {
        let (mut disks, mut positions) = (Vec::<Mount>::new(), BTreeMap::new());
        for mount in &self.mounts {
            let position = *positions.entry(&mount.volume).or_insert(disks.len());
            match disks.get_mut(position) {
                Some(disk) => {
                    disk.read_only &= !mount.writes();
                    disk.size_mib = disk.size_mib.max(mount.size_mib);
                    disk.storage = disk.storage.take().or_else(|| mount.storage.clone());
                }
                None => disks.push(mount.whole(!mount.writes())),
            }
        }
        disks
    }

    /// The volume with its anonymous volumes, if it has no other volume and no share. Like the VM's own disk,
    /// that volume may be given up for a move to another node.
    pub fn only_anonymous_volume(&self) -> Option<&str> {
        let name = self.mounts.first()?.volume.as_str();
        let is_only =
            self.shares.is_empty() && self.mounts.iter().all(|it| it.create_subpath && it.volume == name);
        (is_only && name.ends_with(ANONYMOUS_SUFFIX)).then_some(name)
    }

    /// Whether its data allows no other `on_node_loss` than `wait`, unless its volumes are on storages.
    pub fn must_wait_for_node(&self) -> bool {
        self.has_local_data() && self.only_anonymous_volume().is_none()
    }

    /// Whether a VM with this image can write to its own disk, or to anonymous volumes that follow that disk.
    pub(crate) fn writes_disk(&self, image: Option<&crate::image::ImageConfig>) -> bool {
        let is_mounted =
            |path: &String| self.mounts.iter().any(|it| Path::new("/").join(path) == Path::new(&it.path));
        !self.read_only_root
            || !self.copies.is_empty()
            || !self.anonymous.is_empty()
            || self.only_anonymous_volume().is_some()
            || !image.is_some_and(|image| image.volumes.iter().all(is_mounted))
    }

    /// Whether a client has to deliver files to the VM.
    pub fn awaits_copies(&self) -> bool {
        self.copies.iter().any(|copy| copy.digest.is_some())
            || self.mounts.iter().any(|mount| mount.digest.is_some())
    }

    /// Whether the VM's disk has data that Docker would have written to a folder of the client.
    pub fn has_writable_copy(&self) -> bool {
        self.copies.iter().any(|copy| !copy.read_only)
    }

    /// Only the mounts that need nothing but the VM's own disk and memory.
    #[must_use]
    pub fn own_mounts(&self) -> Self {
        let Self { tmpfs, copies, anonymous, anonymous_options, shm_bytes, read_only_root, .. } =
            self.clone();
        Self { tmpfs, copies, anonymous, anonymous_options, shm_bytes, read_only_root, ..Self::default() }
    }

    /// Removes whatever is mounted at this path.
    pub fn unmount(&mut self, path: &str) {
        self.mounts.retain(|it| it.path != path);
        self.shares.retain(|it| it.path != path);
        self.tmpfs.retain(|it| it.path != path);
        self.copies.retain(|it| it.path != path);
        self.docker_sockets.retain(|it| it.path != path);
        self.anonymous.retain(|it| it != path);
        self.anonymous_options.remove(path);
    }

    /// Field and path of each mount, and what is wrong with its options.
    fn targets(&self) -> Vec<(&'static str, &String, Option<&'static str>)> {
        let mut all: Vec<_> = self.mounts.iter().map(|it| ("mounts", &it.path, it.problem())).collect();
        all.extend(self.shares.iter().map(|share| ("shares", &share.path, None)));
        for Tmpfs { path, mode, options, .. } in &self.tmpfs {
            let is_wrong = options.len() > OPTIONS_MAX || !options.iter().all(|it| Tmpfs::is_option(it));
            all.push(("tmpfs", path, mode_problem(*mode).or(is_wrong.then_some("an option is unknown"))));
        }
        let too_long = |path: &str| {
            (stored_name(path).len() > NAME_MAX)
                .then_some("the path may have 255 bytes, in which / and % count three times")
        };
        for copy in &self.copies {
            let problem = mode_problem(copy.mode).or(digest_problem(copy.digest.as_deref()));
            all.push(("copies", &copy.path, problem.or(too_long(&copy.path))));
        }
        all.extend(self.anonymous.iter().map(|path| ("anonymous", path, too_long(path))));
        for socket in &self.docker_sockets {
            let differs = self.docker_sockets.iter().any(|other| other.read_only != socket.read_only);
            let problem = differs.then_some("either all of Docker's sockets are read-only or none is");
            all.push(("docker_sockets", &socket.path, problem));
        }
        all.extend(self.secrets.iter().filter_map(|it| Some(("secrets", it.path.as_ref()?, None))));
        all
    }

    /// Checks paths and options of all mounts. Returns each problem with the name of its field.
    pub fn check_mounts(&self) -> Vec<(&'static str, String)> {
        let targets = self.targets();
        if targets.len() > PATHS_MAX {
            return vec![("mounts", format!("{} mounts, at most {PATHS_MAX} are allowed", targets.len()))];
        }
        let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
        for (field, path, problem) in targets {
            found.extend(problem.map(|problem| (field, format!("at {path:?}: {problem}"))));
            found.extend(path_problem(field, path).map(|problem| (field, problem)));
            if !seen.insert(path) {
                found.push((field, format!("two volumes are at {path:?}")));
            }
        }
        if let Some(path) = self.anonymous_options.keys().find(|path| !self.anonymous.contains(path)) {
            found.push(("anonymous_options", format!("there is no anonymous volume at {path:?}")));
        }
        let inner = self.mounts.iter().flat_map(|it| it.subpath.iter().chain(&it.fill_from));
        if seen.into_iter().chain(inner).map(String::len).sum::<usize>() > ALL_PATHS_MAX {
            found.push(("mounts", format!("all paths together have more than {ALL_PATHS_MAX} bytes")));
        }
        if let Some(root) = self.mounts.iter().find(|it| it.path == "/")
            && self.mounts.iter().any(|it| it.volume == root.volume && it.path != "/")
        {
            found.push(("mounts", format!("the volume {:?} is at /, so it has no other path", root.volume)));
        }
        found.extend(self.secrets.iter().filter_map(|it| Some(("secrets", mode_problem(it.mode)?.into()))));
        found
    }
}

fn path_problem(field: &str, path: &str) -> Option<String> {
    let is_volume = field == "mounts";
    if path == "/" {
        return (!is_volume).then(|| "only a named volume can be at /".into());
    }
    if path.len() > PATH_MAX {
        return Some(format!("a path has {} bytes, at most {PATH_MAX} are allowed", path.len()));
    }
    if !is_absolute(path) {
        return Some(format!(
            "{path:?} is not an absolute path in the guest without . and .. and / at the end"
        ));
    }
    // Users put a tmpfs at `/dev/shm` or `/sys/fs/cgroup`, and one device at the path of another.
    let system = ["/dev", "/proc", "/sys"].into_iter().find(|system| Path::new(path).starts_with(system))?;
    (is_volume || path == system || system == "/proc")
        .then(|| format!("a volume cannot be at {path:?}: the guest's kernel serves {system}"))
}

fn is_relative(path: &str) -> bool {
    path.len() < PATH_MAX
        && !path.contains(char::is_control)
        && path.split('/').all(|name| !matches!(name, "" | "." | ".."))
}

fn is_absolute(path: &str) -> bool {
    path.strip_prefix('/').is_some_and(is_relative)
}

fn mode_problem(mode: Option<u32>) -> Option<&'static str> {
    (mode? > 0o7777).then_some("a mode is at most octal 7777")
}

fn digest_problem(digest: Option<&str>) -> Option<&'static str> {
    let digest = digest?;
    let fits = (1..=DIGEST_MAX).contains(&digest.len()) && digest.bytes().all(|it| it.is_ascii_graphic());
    (!fits).then_some("a digest has 1 to 128 ASCII characters without spaces")
}
