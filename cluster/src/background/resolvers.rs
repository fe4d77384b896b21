//! Finds the name servers that this host uses and its guests can reach.
//!
//! `/etc/resolv.conf` often names a server on the host's loopback interface, which guests do not reach:
//! systemd-resolved, or dnsmasq below NetworkManager. These keep the servers that they ask in files of their
//! own.
//!
//! Where the name server for guests runs (`blixard-names`), guests ask only that one, and it asks the others.
//! musl, the C library of Alpine, asks all servers of `/etc/resolv.conf` at once and takes the first
//! response. A second server could say that there is no such VM before ours names its address.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_vmm_api::names::{NAMES_ADDRESS, NAMES_DOMAIN, NameOptions, SERVERS_MAX, WORDS_MAX};
use tokio_util::sync::CancellationToken;

use crate::host::names::Names;
use crate::tuning::Live;
use crate::watch;

/// The host's own configuration, and the files of local servers.
const FILES: [&str; 4] = [
    "etc/resolv.conf",
    "run/systemd/resolve/resolv.conf",
    "run/NetworkManager/no-stub-resolv.conf",
    "run/dnsmasq/resolv.conf",
];
/// Time between two looks at the files.
const PAUSE: Duration = Duration::from_secs(5);
/// Guests ask other servers after so many looks without their name server. A restart is shorter.
const LOOKS_WITHOUT_SERVER: u32 = 2;
/// File for the name server with those of this host.
const FILE_FOR_SERVER: &str = "resolv.conf";
/// After so many looks with the same result the operator is warned. A host that boots has no servers yet.
const LOOKS_BEFORE_WARNING: u32 = 6;

/// Where name servers of guests come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// From the settings, or from this host.
    Known,
    /// This host has only servers on its loopback interface, which guests reach only through their name
    /// server. A public server must not take its place, because it would learn the names of the site.
    Local,
    /// This host has none.
    Nowhere,
}

/// One of the files.
#[derive(Debug, Default)]
struct ResolvConf {
    /// Servers that guests reach.
    servers: Vec<IpAddr>,
    /// It names a server that guests do not reach.
    has_local: bool,
    /// Servers that only this host reaches.
    local: Vec<IpAddr>,
    options: NameOptions,
}

impl ResolvConf {
    fn parse(text: &str) -> Self {
        let mut found = Self::default();
        let valid = |words: std::str::SplitWhitespace| -> Vec<String> {
            // systemd-resolved writes `search .` for no domain, which some resolvers cannot read.
            words.filter(|word| *word != "." && NameOptions::is_word(word)).map(Into::into).collect()
        };
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    // An address with a zone, such as fe80::1%eth0, is one on a link of the host.
                    let address = words.next().unwrap_or_default();
                    match address.parse::<IpAddr>() {
                        Ok(address) if blixard_doctor::guests_reach(address) => found.servers.push(address),
                        parsed => {
                            found.has_local = true;
                            found.local.extend(parsed);
                        }
                    }
                }
                Some("search" | "domain") => found.options.search = valid(words),
                Some("options") => found.options.options.extend(valid(words)),
                _ => {}
            }
        }
        found.servers.truncate(SERVERS_MAX);
        found.local.truncate(SERVERS_MAX);
        found.options.search.truncate(WORDS_MAX);
        found.options.options.truncate(WORDS_MAX);
        found
    }
}

/// What the files of a host say.
#[derive(Debug)]
struct Found {
    /// For guests that ask these servers themselves.
    names: Names,
    origin: Origin,
    /// For the name server, which also reaches those that only this host reaches.
    servers: Vec<IpAddr>,
}

/// Finds the name servers in the files below `root`. `chosen` servers take precedence.
fn find(root: &Path, chosen: &[IpAddr]) -> Found {
    let texts = FILES.iter().filter_map(|file| blixard_doctor::read(root, file));
    let files: Vec<ResolvConf> = texts.map(|text| ResolvConf::parse(&text)).collect();
    let good = files.iter().find(|file| !file.servers.is_empty());
    // A local server that knows no others yet will know them when the host has a network.
    let waits = files.iter().any(|file| file.servers.is_empty() && !file.has_local);
    let local = files.iter().map(|file| &file.local).find(|local| !local.is_empty());
    let (servers, origin) = match good {
        _ if !chosen.is_empty() => (chosen.to_vec(), Origin::Known),
        Some(file) => (file.servers.clone(), Origin::Known),
        None if local.is_none() || waits => (Vec::new(), Origin::Nowhere),
        None => (vec![NAMES_ADDRESS.into()], Origin::Local),
    };
    let options = good.or(files.first()).map(|file| file.options.clone()).unwrap_or_default();
    let for_server = local.filter(|_| origin == Origin::Local).unwrap_or(&servers).clone();
    Found { names: Names { servers, options }, origin, servers: for_server }
}

/// How guests resolve names where their name server runs.
fn with_server(mut names: Names) -> Names {
    names.servers = vec![NAMES_ADDRESS.into()];
    // It comes first, so that resolvers do not ask other name servers for the names of VMs.
    names.options.search.retain(|domain| domain != NAMES_DOMAIN);
    names.options.search.insert(0, NAMES_DOMAIN.into());
    names.options.search.truncate(WORDS_MAX);
    names
}

/// Looks for name servers again and again.
pub struct Looks {
    root: PathBuf,
    chosen: Vec<IpAddr>,
    /// Folder that the name server reads.
    folder: PathBuf,
    /// The host's names. Those of a host that has lost its network stay.
    host: Names,
    /// The servers in the file for the name server.
    written: Vec<IpAddr>,
    /// Looks since the name server was last there.
    without: u32,
}

impl Looks {
    /// Looks in the files below `root`, and writes one for the name server to `folder`.
    pub fn new(root: PathBuf, chosen: Vec<IpAddr>, folder: PathBuf) -> Self {
        let (host, written) = (Names::default(), Vec::new());
        Self { root, chosen, folder, host, written, without: LOOKS_WITHOUT_SERVER }
    }

    /// Returns how guests resolve names now, and where the servers come from.
    pub fn look(&mut self) -> (Names, Origin) {
        let found = find(&self.root, &self.chosen);
        replace(&mut self.host, found.names);
        if !found.servers.is_empty() && found.servers != self.written {
            if let Err(error) = self.tell_server(&found.servers) {
                tracing::warn!("cannot tell blixard-names the name servers of this host: {error}");
            }
            self.written = found.servers;
        }
        self.without =
            if blixard_doctor::has_name_server(&self.root) { 0 } else { self.without.saturating_add(1) };
        if self.without < LOOKS_WITHOUT_SERVER {
            // It also reaches a server on the loopback interface of this host.
            let origin = if found.origin == Origin::Local { Origin::Known } else { found.origin };
            return (with_server(self.host.clone()), origin);
        }
        (self.host.clone(), found.origin)
    }

    fn tell_server(&self, servers: &[IpAddr]) -> io::Result<()> {
        let text = NameOptions::default().resolv_conf(servers);
        blixard_util::file::put(&self.folder.join(FILE_FOR_SERVER), 0o666, text.as_bytes())
    }
}

/// Looks for changes until `stop`.
pub async fn follow(mut looks: Looks, names: watch::Sender<Names>, tuning: Live, stop: CancellationToken) {
    let work = async {
        let (mut before, mut same) = (None, 0);
        loop {
            looks.chosen.clone_from(&tuning.get().resolvers);
            let looked = tokio::task::spawn_blocking(move || {
                let found = looks.look();
                (looks, found)
            });
            let Ok((again, (found, origin))) = looked.await else { return };
            looks = again;
            same = if before == Some(origin) { same + 1 } else { 0 };
            before = Some(origin);
            if same == LOOKS_BEFORE_WARNING {
                warn(origin);
            }
            names.send_if_modified(|now| std::mem::replace(now, found.clone()) != found);
            tokio::time::sleep(PAUSE).await;
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Replaces the names if they differ. Those of a host that has lost its network stay, since they are probably
/// the next ones too.
fn replace(now: &mut Names, found: Names) -> bool {
    let is_news = *now != found && (!found.servers.is_empty() || now.servers.is_empty());
    if is_news {
        *now = found;
    }
    is_news
}

fn warn(origin: Origin) {
    let advice = "choose others with `resolvers` in the node's settings or --resolver";
    match origin {
        Origin::Known => {}
        Origin::Local => tracing::warn!(
            "VMs resolve no names: blixard-names does not run, and they cannot reach the name server of this \
             host. Start that service, or {advice}"
        ),
        Origin::Nowhere => tracing::warn!("this host has no name server for VMs; {advice}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Finds names where the files have these texts.
    fn found(files: &[(&str, &str)], chosen: &[IpAddr]) -> (String, Origin) {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let found = find(root.path(), chosen);
        (found.names.options.resolv_conf(&found.names.servers), found.origin)
    }

    #[test]
    fn local_name_servers_are_replaced_by_their_upstream_servers() {
        let [own, resolved, manager, dnsmasq] = FILES;
        let stub = (own, "# stub\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n");
        let real = (resolved, "nameserver 192.0.2.1\nnameserver 192.0.2.2\nsearch corp.example lan\n");
        let expected = "nameserver 192.0.2.1\nnameserver 192.0.2.2\nsearch corp.example lan\n";
        assert_eq!(found(&[stub, real], &[]), (expected.into(), Origin::Known));
        for behind in [manager, dnsmasq] {
            let files = [(own, "nameserver 127.0.0.1\n"), (behind, "nameserver 192.0.2.3\n")];
            assert_eq!(found(&files, &[]), ("nameserver 192.0.2.3\n".into(), Origin::Known));
        }
    }

    #[test]
    fn reachable_name_servers_are_used_unchanged_with_domains_and_options() {
        let text = "domain old.example\nsearch corp.example\nnameserver ::1\nnameserver fe80::1%eth0\n\
                    nameserver 169.254.169.254\nnameserver 2001:db8::1\noptions ndots:2 rotate\n;nameserver 192.0.2.9\n";
        let expected = "nameserver 169.254.169.254\nnameserver 2001:db8::1\nsearch corp.example\noptions ndots:2 rotate\n";
        assert_eq!(found(&[(FILES[0], text)], &[]), (expected.into(), Origin::Known));
        let chosen = found(&[(FILES[0], text)], &["192.0.2.5".parse().unwrap()]);
        assert_eq!(chosen.0, "nameserver 192.0.2.5\nsearch corp.example\noptions ndots:2 rotate\n");
    }

    #[test]
    fn guests_get_no_public_name_server_if_the_host_has_only_local_ones() {
        let [own, resolved, ..] = FILES;
        let local = (own, "nameserver 127.0.0.1\nsearch lan\n");
        let expected = "nameserver 169.254.88.53\nsearch lan\n";
        assert_eq!(found(&[local], &[]), (expected.into(), Origin::Local));
        // A cache of Kubernetes, at an address that only the host has.
        let cache = (own, "nameserver 169.254.20.10\nsearch lan\n");
        assert_eq!(found(&[cache], &[]), (expected.into(), Origin::Local));
        for cloud in ["169.254.169.253", "169.254.169.254", "168.63.129.16"] {
            let text = format!("nameserver {cloud}\n");
            assert_eq!(found(&[(own, &text)], &[]), (text.clone(), Origin::Known));
        }
        assert_eq!(found(&[], &[]), (String::new(), Origin::Nowhere));
        assert_eq!(found(&[(own, "nameserver fe80::1%eth0\n")], &[]), (String::new(), Origin::Nowhere));
        let boots = [(own, "nameserver 127.0.0.53\n"), (resolved, "# No DNS servers known.\nsearch .\n")];
        assert_eq!(found(&boots, &[]), (String::new(), Origin::Nowhere));
    }

    #[test]
    fn guests_use_only_our_name_server_while_it_runs_which_can_query_local_servers() {
        let root = tempfile::tempdir().unwrap();
        for folder in ["etc", "proc/net", "told"] {
            std::fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        std::fs::write(root.path().join(FILES[0]), "nameserver 127.0.0.1\nsearch corp.example\n").unwrap();
        let mut looks = Looks::new(root.path().into(), vec![], root.path().join("told"));
        let mut look = || {
            let names = looks.look().0;
            names.options.resolv_conf(&names.servers)
        };
        let away = "nameserver 169.254.88.53\nsearch corp.example\n";
        assert_eq!(look(), away);
        let told = std::fs::read_to_string(root.path().join("told/resolv.conf")).unwrap();
        assert_eq!(told, "nameserver 127.0.0.1\n");
        let sockets = root.path().join("proc/net/tcp");
        std::fs::write(&sockets, "0: 00000000:4685 00000000:0000 0A 0:0\n").unwrap();
        let own = "nameserver 169.254.88.53\nsearch internal corp.example\n";
        assert_eq!(look(), own);
        std::fs::remove_file(&sockets).unwrap();
        assert_eq!(look(), own, "it restarts");
        assert_eq!(look(), away);
    }

    #[test]
    fn a_host_that_loses_its_network_keeps_the_name_servers_of_its_guests() {
        let names = |servers: &[&str]| Names {
            servers: servers.iter().map(|address| address.parse().unwrap()).collect(),
            ..Names::default()
        };
        let mut now = Names::default();
        assert!(replace(&mut now, names(&["192.0.2.1"])));
        assert!(!replace(&mut now, names(&["192.0.2.1"])));
        assert!(!replace(&mut now, names(&[])));
        assert!(replace(&mut now, names(&["192.0.2.2"])));
        assert_eq!(now, names(&["192.0.2.2"]));
    }
}
