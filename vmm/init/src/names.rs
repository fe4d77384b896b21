//! Writes `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf` of the guest.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::GuestConfig;

/// Most bytes of a configuration file that are read.
const CONTENT_MAX: u64 = 64 << 10;

/// `/etc/resolv.conf` as the host or the image provides it. `None` until init has written the files at boot.
static GIVEN: Mutex<Option<ResolvConf>> = Mutex::new(None);

/// The files that init writes.
pub const FILES: [&str; 3] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];
/// The paths that may be mounts of init's own files. A user's mount at such a path is never written.
static OWN_MOUNTS: OnceLock<Vec<PathBuf>> = OnceLock::new();

/// Sets [`OWN_MOUNTS`].
pub fn allow_in_place(paths: Vec<PathBuf>) {
    let _mounted_once = OWN_MOUNTS.set(paths);
}

/// Writes into a file that could not be replaced, if the reason is that init has mounted it.
fn write_in_place(path: &Path, text: &str, error: io::Error) -> io::Result<()> {
    let is_mount = matches!(error.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::ReadOnlyFilesystem);
    let is_own = OWN_MOUNTS.get().is_some_and(|all| all.iter().any(|own| own == path));
    if is_mount && is_own { std::fs::write(path, text) } else { Err(error) }
}

/// The text of `/etc/hosts` (hosts(5)).
fn hosts(config: &GuestConfig) -> String {
    // Programs also look for the name without its domain.
    let full = match config.domainname.as_str() {
        "" => config.hostname.clone(),
        domain => format!("{}.{domain}", config.hostname),
    };
    let name = match full.split_once('.') {
        Some((short, _)) if !short.is_empty() => format!("{full} {short}"),
        _ => full,
    };
    let all = config.nics.iter().flat_map(|n| &n.addresses).map(|(address, _)| *address);
    let own: Vec<IpAddr> = all.filter(|address| address.is_ipv4() || !config.ipv4_names_only).collect();
    let mut text = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
         ff00::0\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n"
        .to_owned();
    if own.is_empty() {
        text.push_str(&format!("127.0.1.1\t{name}\n"));
    }
    for address in own {
        text.push_str(&format!("{address}\t{name}\n"));
    }
    for (name, first) in &config.hosts {
        for address in [first].into_iter().chain(config.more_hosts.get(name).into_iter().flatten()) {
            text.push_str(&format!("{address}\t{name}\n"));
        }
    }
    text
}

/// Replaces `path` by a new file. The old one may be a dangling link.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return write_in_place(path, text, error);
    }
    File::options().write(true).create_new(true).open(path)?.write_all(text.as_bytes())
}

/// Writes the files at boot. Returns one line for each failure: a guest whose `/etc` cannot be written still
/// runs.
pub fn write_all(config: &GuestConfig) -> Vec<String> {
    let etc = Path::new("/etc");
    let mut failed = write(config, etc);
    failed.extend(write_resolvers(config, etc));
    if !config.domainname.is_empty() {
        let set = std::fs::write("/proc/sys/kernel/domainname", &config.domainname);
        failed.extend(set.err().map(|error| format!("cannot set the domain name: {error}")));
    }
    *ignore_poison(GIVEN.lock()) = Some(ResolvConf::read(etc));
    failed
}

/// Replaces `/etc/resolv.conf` while the guest runs, unless the guest has changed it.
///
/// # Errors
/// Why it cannot be replaced.
pub fn replace_resolv_conf(text: &str) -> Result<(), String> {
    let mut given = ignore_poison(GIVEN.lock());
    let given = given.as_mut().ok_or("the guest has not booted yet")?;
    given.replace(text).map_err(|error| format!("cannot replace /etc/resolv.conf: {error}"))
}

/// See [`GIVEN`].
struct ResolvConf {
    path: PathBuf,
    content: Vec<u8>,
}

impl ResolvConf {
    fn read(etc: &Path) -> Self {
        let path = etc.join("resolv.conf");
        Self { content: content(&path), path }
    }

    fn replace(&mut self, text: &str) -> io::Result<()> {
        if content(&self.path) != self.content || text.as_bytes() == self.content {
            return Ok(());
        }
        // Programs may read the file at any moment.
        let new = self.path.with_file_name("resolv.conf.new");
        if let Err(error) = replace(&new, text).and_then(|()| std::fs::rename(&new, &self.path)) {
            let _may_be_missing = std::fs::remove_file(&new);
            write_in_place(&self.path, text, error)?;
        }
        self.content = text.into();
        Ok(())
    }
}

/// The content of a file. One that cannot be read counts as empty.
pub fn content(path: &Path) -> Vec<u8> {
    let mut content = vec![];
    let read = crate::regular::open(path).and_then(|file| file.take(CONTENT_MAX).read_to_end(&mut content));
    read.map_or_else(|_| vec![], |_| content)
}

/// Writes the host's name servers to `resolv.conf`. Without any, the file of the image stays.
fn write_resolvers(config: &GuestConfig, etc: &Path) -> Option<String> {
    if config.resolvers.is_empty() {
        return None;
    }
    let text = config.name_options.resolv_conf(&config.resolvers);
    let written = replace(&etc.join("resolv.conf"), &text);
    written.err().map(|error| format!("/etc/resolv.conf: {error}"))
}

/// Writes the names and addresses of the guest below `etc`. Returns one line for each failure.
fn write(config: &GuestConfig, etc: &Path) -> Vec<String> {
    write_with(config, &hosts(config), etc)
}

/// Like [`write()`], for a guest that had the configuration `before`. Its own lines in `/etc/hosts` stay.
pub fn rewrite(before: &GuestConfig, config: &GuestConfig, etc: &Path) -> Vec<String> {
    let (old, mut text) = (hosts(before), hosts(config));
    let ours: BTreeSet<&str> = old.lines().collect();
    let present = std::fs::read(etc.join("hosts")).unwrap_or_default();
    for line in String::from_utf8_lossy(&present).lines().filter(|line| !ours.contains(line)) {
        text.extend([line, "\n"]);
    }
    write_with(config, &text, etc)
}

fn write_with(config: &GuestConfig, hosts: &str, etc: &Path) -> Vec<String> {
    let mut failed = vec![];
    let mut note = |what: &str, result: io::Result<()>| {
        if let Err(error) = result {
            failed.push(format!("{what}: {error}"));
        }
    };
    note("/etc", std::fs::create_dir_all(etc));
    note("/etc/hostname", replace(&etc.join("hostname"), &format!("{}\n", config.hostname)));
    note("/etc/hosts", replace(&etc.join("hosts"), hosts));
    failed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> GuestConfig {
        serde_json::from_str(
            r#"{"hostname":"web-1","resolvers":["10.0.0.1"],"nics":[{"mac":"52:54:00:00:00:01",
            "addresses":[["10.0.0.5",24],["fd00::5",64]],"gateways":[],"mtu":1500}]}"#,
        )
        .unwrap()
    }

    fn resolv_conf(etc: &Path) -> String {
        std::fs::read_to_string(etc.join("resolv.conf")).unwrap()
    }

    #[test]
    fn the_host_name_resolves_to_the_addresses_of_the_guest() {
        let etc = tempfile::tempdir().unwrap();
        assert!(write(&config(), etc.path()).is_empty());
        let hosts = std::fs::read_to_string(etc.path().join("hosts")).unwrap();
        assert!(hosts.contains("10.0.0.5\tweb-1\n") && hosts.contains("fd00::5\tweb-1\n"));

        assert!(write(&GuestConfig { ipv4_names_only: true, ..config() }, etc.path()).is_empty());
        let without = std::fs::read_to_string(etc.path().join("hosts")).unwrap();
        assert_eq!(without, hosts.replace("fd00::5\tweb-1\n", ""));
    }

    #[test]
    fn names_of_the_user_are_added_and_a_domain_does_not_hide_the_short_name() {
        let etc = tempfile::tempdir().unwrap();
        let hosts = [("cache".to_owned(), "192.0.2.7".parse().unwrap())].into();
        let config = GuestConfig { hostname: "web.example.org".into(), hosts, ..config() };
        assert!(write(&config, etc.path()).is_empty());
        let written = |name: &str| std::fs::read_to_string(etc.path().join(name)).unwrap();
        assert!(written("hosts").contains("10.0.0.5\tweb.example.org web\n"));
        assert!(written("hosts").ends_with("192.0.2.7\tcache\n"));
        assert_eq!(written("hostname"), "web.example.org\n");
    }

    #[test]
    fn a_resolv_conf_that_is_a_dangling_link_is_replaced() {
        let etc = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("../run/nowhere", etc.path().join("resolv.conf")).unwrap();
        assert_eq!(write_resolvers(&config(), etc.path()), None);
        assert_eq!(resolv_conf(etc.path()), "nameserver 10.0.0.1\n");
    }

    #[test]
    fn new_name_servers_of_the_host_replace_the_old_ones_but_not_those_that_the_guest_chose() {
        let etc = tempfile::tempdir().unwrap();
        write_resolvers(&config(), etc.path());
        let mut given = ResolvConf::read(etc.path());
        for text in ["nameserver 10.0.0.2\n", "nameserver 10.0.0.3\n"] {
            given.replace(text).unwrap();
            assert_eq!(resolv_conf(etc.path()), text);
        }
        std::fs::write(etc.path().join("resolv.conf"), "nameserver 192.0.2.1\n").unwrap();
        given.replace("nameserver 10.0.0.4\n").unwrap();
        assert_eq!(resolv_conf(etc.path()), "nameserver 192.0.2.1\n");
    }

    #[test]
    fn files_that_cannot_be_written_are_reported_and_the_others_are_written() {
        let etc = tempfile::tempdir().unwrap();
        std::fs::create_dir(etc.path().join("hosts")).unwrap();
        let failed = write(&config(), etc.path());
        assert_eq!(failed.len(), 1);
        assert!(failed[0].starts_with("/etc/hosts: "));
        assert!(etc.path().join("hostname").exists());
    }
}
