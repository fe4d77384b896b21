//! Paths of this computer that are not ordinary files: in a VM they would not do what the user wants.

use std::os::unix::fs::FileTypeExt;
use std::path::Path;

const ENGINE: &str = "it belongs to the container engine of this computer; a VM can only get \
    /var/run/docker.sock, which leads to the VMs of its project";
const SOCKET: &str = "it leads to programs of this computer, which a VM reaches only over the network";
const KERNEL: &str = "it shows the kernel of this computer, and a VM has its own";
const DEVICE: &str = "it is a device of this computer, and a VM has its own devices";
const LIVE: &str = "it shows the running system of this computer, whose sockets and mounts a VM cannot use";
/// The reason that does not hold for a shared folder, or for work that reads the files once.
pub const LOGS: &str = "the running system of this computer logs there, and a VM would only get a copy";

/// Paths, separated by spaces. One that ends with a slash includes all below it.
const REFUSED: [(&str, &str); 5] = [
    ("/run/docker/ /run/containerd/ /run/podman/ /var/lib/docker /var/lib/docker/containers/", ENGINE),
    ("/run/dbus/ /run/udev/ /tmp/.X11-unix/ /dev/log", SOCKET),
    ("/proc/ /sys/", KERNEL),
    ("/ /run /run/systemd /run/utmp /run/log/ /var /var/lib/docker/volumes /dev/shm", LIVE),
    ("/var/log /var/log/journal/ /var/log/syslog /var/log/auth.log /var/log/messages", LOGS),
];
const SETTINGS: &str =
    "/etc/localtime /etc/timezone /etc/machine-id /dev/null /dev/zero /dev/full /dev/random /dev/urandom";
const IN_EACH_GUEST: &str = "/lib/modules/ /usr/lib/modules/ /dev/shm /dev/net/tun /dev/fuse /sys/fs/cgroup";

fn is_listed(list: &str, path: &Path) -> bool {
    let includes = |known: &str| known != "/" && known.ends_with('/') && path.starts_with(known);
    list.split(' ').any(|known| path == Path::new(known) || includes(known))
}

/// Whether this is a setting of the system or a device without state. It is copied, and holds no data.
pub fn is_setting(path: &Path) -> bool {
    is_listed(SETTINGS, path)
}

/// Whether this is Docker's socket. A VM gets one of its own in its place, which leads to its project.
pub fn is_docker_socket(path: &Path) -> bool {
    path.ends_with("docker.sock")
}

/// Whether this mount is left out, because the guest has its own version of it.
pub fn is_needless(from: &Path, to: &str) -> bool {
    (is_listed(IN_EACH_GUEST, from) && is_listed(IN_EACH_GUEST, to.as_ref()))
        || (is_setting(from) && !from.exists())
}

/// Why a VM cannot get this path.
pub fn refusal(path: &Path) -> Option<&'static str> {
    let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    if is_setting(path) || is_setting(&real) {
        return None;
    }
    let by_type = || {
        let kind = real.metadata().ok()?.file_type();
        kind.is_socket()
            .then_some(SOCKET)
            .or((kind.is_block_device() || kind.is_char_device()).then_some(DEVICE))
    };
    by_name(&real).or_else(by_type)
}

fn by_name(path: &Path) -> Option<&'static str> {
    let path =
        path.strip_prefix("/var/run").map_or_else(|_| path.to_owned(), |it| Path::new("/run").join(it));
    if is_docker_socket(&path) || path.ends_with("podman.sock") {
        return Some(ENGINE);
    }
    let is_session = path.starts_with("/run/user") && ["pulse", "bus"].iter().any(|it| path.ends_with(it));
    let is_socket =
        is_session || (path.starts_with("/run") && path.extension().is_some_and(|it| it == "sock"));
    let is_device = path.starts_with("/dev") && !path.starts_with("/dev/shm");
    let listed = REFUSED.iter().find(|(list, _)| is_listed(list, &path)).map(|(_, why)| *why);
    listed.or(is_socket.then_some(SOCKET)).or(is_device.then_some(DEVICE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_paths_are_told_from_data() {
        for (path, why) in [
            ("/var/run/docker.sock", ENGINE),
            ("/", LIVE),
            ("/var/run", LIVE),
            ("/sys/class", KERNEL),
            ("/dev/dri", DEVICE),
        ] {
            assert_eq!(by_name(path.as_ref()), Some(why), "{path}");
        }
        for path in ["/srv/data", "/var/log/shop", "/run/media/disk", "/dev/shm/build", "/system", "./dev"] {
            assert_eq!(by_name(path.as_ref()), None, "{path}");
        }
    }

    #[test]
    fn a_socket_is_refused_under_any_name() {
        let folder = tempfile::tempdir().unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(folder.path().join("agent")).unwrap();
        assert_eq!(refusal(&folder.path().join("agent")), Some(SOCKET));
        assert_eq!(refusal(folder.path()), None);
    }
}
