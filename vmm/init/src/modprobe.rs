//! Loads a module when the kernel asks for it, for example because a program mounts a file system.
//!
//! For this the kernel starts modprobe, which many images do not have. So init registers its own program with
//! the kernel, which then behaves like modprobe (`modprobe(8)`, `modules.dep(5)`). It reads no configuration,
//! and the index line by line, because a guest's memory may be small.

use std::ffi::OsString;
use std::fs::{File, Permissions};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use crate::modules;
use crate::modules::{canonical, name_of};

/// The program that the kernel starts: that of init. This link works although the initramfs is gone.
const PROGRAM: &str = "/proc/1/exe";
const SETTING: &str = "/proc/sys/kernel/modprobe";
/// Maximum number of modules with the same alias.
const SAME_ALIAS_MAX: usize = 64;

/// Registers this program as the kernel's modprobe.
///
/// # Errors
/// The kernel has no such setting.
pub fn answer_kernel() -> io::Result<()> {
    std::fs::write(SETTING, PROGRAM)
}

/// The folder with the modules of the running kernel.
///
/// # Errors
/// The kernel's version cannot be read.
pub fn folder() -> io::Result<PathBuf> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    Ok(Path::new("/lib/modules").join(release.trim()))
}

/// Creates the device nodes that `folder` lists in `modules.devname`, such as `/dev/net/tun`. When a program
/// opens one, the kernel asks for its module.
///
/// # Errors
/// The list cannot be read, or a node cannot be created.
pub fn make_nodes(folder: &Path, dev: &Path) -> io::Result<()> {
    let text = std::fs::read_to_string(folder.join("modules.devname"))?;
    for (path, kind, number) in text.lines().filter_map(node) {
        let path = dev.join(path);
        if path.exists() {
            continue;
        }
        std::fs::create_dir_all(path.parent().unwrap_or(dev))?;
        mknod(&path, kind, Mode::from_bits_truncate(0o600), number)?;
        // As udev does, since these drivers check for themselves what a user may do.
        if path.ends_with("fuse") || path.ends_with("net/tun") {
            std::fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        }
    }
    Ok(())
}

/// Hides the list of device nodes, which exist now, in images without kmod. systemd would start kmod for it,
/// fail, and call the whole system degraded.
///
/// # Errors
/// As mount(2).
pub fn hide_nodes(folder: &Path) -> io::Result<()> {
    if Path::new("/bin/kmod").exists() {
        return Ok(());
    }
    let list = folder.join("modules.devname");
    // systemd looks for a regular file that is not empty.
    mount(Some("/dev/null"), &list, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(())
}

/// Reads a line such as `tun net/tun c10:200`.
fn node(line: &str) -> Option<(&str, SFlag, u64)> {
    let mut words = line.split(' ').skip(1);
    let (path, number) = (words.next()?, words.next()?);
    let kinds = [('c', SFlag::S_IFCHR), ('b', SFlag::S_IFBLK)];
    let (kind, number) =
        kinds.iter().find_map(|(letter, kind)| Some((*kind, number.strip_prefix(*letter)?)))?;
    let (major, minor) = number.split_once(':')?;
    let is_below = !path.starts_with('/') && !path.split('/').any(|name| name == "..");
    is_below.then_some((path, kind, makedev(major.parse().ok()?, minor.parse().ok()?)))
}

/// The module that the kernel asks for, if it has started this program with these arguments (`call_modprobe`,
/// kernel/module/kmod.c).
pub fn asked_for(args: impl Iterator<Item = OsString>) -> Option<String> {
    let args: Vec<String> = args.skip(1).take(4).filter_map(|word| word.into_string().ok()).collect();
    match args.as_slice() {
        [quiet, end, name] if quiet == "-q" && end == "--" => Some(name.clone()),
        _ => None,
    }
}

/// Loads the modules for a name or alias, and before each those that it needs. Returns false if there is
/// none.
///
/// # Errors
/// The index cannot be read, or the kernel refuses a module.
pub fn load(folder: &Path, name: &str) -> io::Result<bool> {
    let paths = resolve(folder, name)?;
    paths.iter().try_for_each(|path| modules::load(folder, path))?;
    Ok(!paths.is_empty())
}

/// Returns the paths of the modules for a name or alias in the order in which they are loaded.
fn resolve(folder: &Path, name: &str) -> io::Result<Vec<String>> {
    let lines = |file: &str| -> io::Result<_> {
        Ok(BufReader::new(File::open(folder.join(file))?).lines().map_while(Result::ok))
    };
    let found = with_needed(lines("modules.dep")?, &[canonical(name)]);
    if !found.is_empty() {
        return Ok(found);
    }
    let aliases = if name.starts_with("symbol:") { "modules.symbols" } else { "modules.alias" };
    let module = |line: String| {
        let (pattern, module) = line.strip_prefix("alias ")?.rsplit_once(' ')?;
        matches(pattern.as_bytes(), name.as_bytes()).then(|| canonical(module))
    };
    let modules: Vec<String> = lines(aliases)?.filter_map(module).take(SAME_ALIAS_MAX).collect();
    if modules.is_empty() { Ok(vec![]) } else { Ok(with_needed(lines("modules.dep")?, &modules)) }
}

/// Finds modules in the lines of `modules.dep`, such as `b.ko: a.ko`. A line has everything that the module
/// needs, and the last one is loaded first.
fn with_needed(lines: impl Iterator<Item = String>, names: &[String]) -> Vec<String> {
    let mut paths = vec![];
    for line in lines {
        let Some((path, needed)) = line.split_once(':') else { continue };
        if names.contains(&name_of(path)) {
            paths.extend(needed.split_ascii_whitespace().rev().chain([path]).map(str::to_owned));
        }
    }
    paths
}

/// Whether `text` matches a pattern with `*`, `?` and sets such as `[0-9a]`.
fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut here = (pattern, text);
    // What follows the last star, and where its match begins. If the rest does not match there, the star
    // takes one byte more. Earlier stars never need to.
    let mut star: Option<(&[u8], &[u8])> = None;
    loop {
        let next = match here {
            ([], []) => return true,
            ([b'*', rest @ ..], text) => {
                star = Some((rest, text));
                Some((rest, text))
            }
            (pattern, [byte, text @ ..]) => after_match(pattern, *byte).map(|rest| (rest, text)),
            _ => None,
        };
        here = match (next, star) {
            (Some(next), _) => next,
            (None, Some((rest, [_, text @ ..]))) => {
                star = Some((rest, text));
                (rest, text)
            }
            _ => return false,
        };
    }
}

/// Returns the rest of the pattern if its first element matches the byte.
fn after_match(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let plain = |byte| if byte == b'-' { b'_' } else { byte };
    match pattern {
        [b'?', rest @ ..] => Some(rest),
        [b'[', rest @ ..] => {
            let end = rest.iter().position(|byte| *byte == b']')?;
            let (set, rest) = rest.split_at_checked(end)?;
            if is_in(set, byte) { rest.get(1..) } else { None }
        }
        [own, rest @ ..] if plain(*own) == plain(byte) => Some(rest),
        _ => None,
    }
}

fn is_in(set: &[u8], byte: u8) -> bool {
    match set {
        [first, b'-', last, rest @ ..] => (*first..=*last).contains(&byte) || is_in(rest, byte),
        [one, rest @ ..] => *one == byte || is_in(rest, byte),
        [] => false,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Lines that depmod wrote for Debian's kernel 6.1.
    const DEP: &str = "\
kernel/fs/nfs/nfsv4.ko: kernel/net/dns_resolver/dns_resolver.ko kernel/fs/nfs/nfs.ko kernel/fs/lockd/lockd.ko
kernel/net/ipv6/ipv6.ko.xz:
kernel/drivers/net/dummy.ko:
kernel/drivers/block/loop.ko:
kernel/net/bridge/bridge.ko: kernel/net/802/stp.ko kernel/net/llc/llc.ko
kernel/net/llc/llc.ko:
kernel/arch/x86/crypto/crc32c-intel.ko:
kernel/lib/libcrc32c.ko:
";
    const ALIAS: &str = "\
# Aliases extracted from modules themselves.
alias net-pf-10 ipv6
alias rtnl-link-dummy dummy
alias rtnl-link-bridge bridge
alias devname:loop-control loop
alias block-major-7-* loop
alias crypto-crc32c crc32c_intel
alias crypto-crc32c libcrc32c
alias cpu:type:x86,ven*fam*mod*:feature:*0094* crc32c_intel
alias pci:v00001AF4d*sv*sd*bc0[0-3]sc*i* dummy
";

    fn index() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("modules.dep"), DEP).unwrap();
        std::fs::write(folder.path().join("modules.alias"), ALIAS).unwrap();
        std::fs::write(folder.path().join("modules.symbols"), "alias symbol:llc_add_pack llc\n").unwrap();
        folder
    }

    #[test]
    fn a_name_or_alias_resolves_to_modules_in_order_of_their_dependencies() {
        let index = index();
        let files = |name: &str| {
            let paths = resolve(index.path(), name).unwrap();
            paths.iter().map(|path| path.rsplit('/').next().unwrap().to_owned()).collect::<Vec<_>>().join(" ")
        };
        for (name, loaded) in [
            ("nfsv4", "lockd.ko nfs.ko dns_resolver.ko nfsv4.ko"),
            ("rtnl-link-bridge", "llc.ko stp.ko bridge.ko"),
            ("net-pf-10", "ipv6.ko.xz"),
            ("crc32c_intel", "crc32c-intel.ko"),
            ("crypto-crc32c", "crc32c-intel.ko libcrc32c.ko"),
            ("block-major-7-0", "loop.ko"),
            ("symbol:llc_add_pack", "llc.ko"),
            ("pci:v00001AF4d00001000sv0sd0bc02sc00i00", "dummy.ko"),
            ("pci:v00001AF4d00001000sv0sd0bc04sc00i00", ""),
            ("rtnl-link-", ""),
            ("fs-none", ""),
            ("", ""),
        ] {
            assert_eq!(files(name), loaded, "{name:?}");
        }
        assert!(resolve(Path::new("/does/not/exist"), "loop").is_err());
    }

    #[test]
    fn device_nodes_are_listed_with_their_numbers_and_stay_below_dev() {
        let (path, kind, number) = node("tun net/tun c10:200").unwrap();
        assert_eq!((path, kind, number), ("net/tun", SFlag::S_IFCHR, makedev(10, 200)));
        assert_eq!(node("x x b7:0").unwrap().1, SFlag::S_IFBLK);
        for other in
            ["# Device nodes to trigger on-demand module loading.", "", "a b", "a ../b c1:2", "a /b c1:2"]
        {
            assert_eq!(node(other), None, "{other}");
        }
    }

    #[test]
    fn only_requests_in_the_form_of_the_kernel_load_modules() {
        let asked = |text: &str| asked_for(text.split(' ').map(OsString::from));
        assert_eq!(asked("/proc/1/exe -q -- net-pf-10").as_deref(), Some("net-pf-10"));
        for other in ["/init", "/init -q --", "/init -q -- a b", "/init loop"] {
            assert_eq!(asked(other), None, "{other}");
        }
    }

    proptest! {
        #[test]
        fn a_pattern_derived_from_a_text_matches_it(parts in proptest::collection::vec("[a-z-]{0,4}", 1..6)) {
            prop_assert!(matches(parts.join("*").as_bytes(), parts.join("xyz").as_bytes()));
            let longer = parts.join("*") + "#";
            prop_assert!(!matches(longer.as_bytes(), parts.concat().as_bytes()));
        }

        #[test]
        fn matching_arbitrary_patterns_terminates(pattern in "[a*?\\[\\]-]{0,40}", text in "[a-]{0,40}") {
            matches(pattern.as_bytes(), text.as_bytes());
        }
    }
}
