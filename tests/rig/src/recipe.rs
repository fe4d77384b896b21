//! The recipe of the emulated host, and the keys of cached results: a changed recipe has a new key.

use sha2::{Digest, Sha256};
use std::fmt::Write;

/// Runs in the new root at build time.
pub const SETUP: &str = include_str!("recipe/setup.sh");
const PACKAGES: &str = include_str!("recipe/packages.txt");
const LEFT_OUT: &str = include_str!("recipe/left-out.txt");

/// A release of Debian.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Suite {
    /// Debian 13
    #[value(alias = "13")]
    Trixie,
    /// Debian 12
    #[value(alias = "12")]
    Bookworm,
}

impl Suite {
    /// The name in Debian's package sources.
    pub fn name(self) -> &'static str {
        match self {
            Self::Trixie => "trixie",
            Self::Bookworm => "bookworm",
        }
    }
}

/// The release of the Debian guest image, on hosts of any release.
pub const GUEST_SUITE: Suite = Suite::Bookworm;
/// Packages of the Debian guest image beyond the minimal base.
pub const GUEST_PACKAGES: [&str; 3] = ["iproute2", "curl", "procps"];
/// Runs in the root of the Debian guest image, to remove traces of the build machine.
pub const GUEST_SETUP: &str = "echo debian >/etc/hostname; : >/etc/resolv.conf; : >/etc/machine-id";
/// Size of a host's root disk in bytes. The file is sparse.
pub const ROOT_SIZE: u64 = 8 << 30;
/// Size of a host's empty second disk in bytes. The file is sparse.
pub const SCRATCH_SIZE: u64 = 64 << 30;

/// Increase this when code outside of the recipe's files changes the content of an image.
const IMAGE_VERSION: &str = "1";
const GUESTS_VERSION: &str = "1";

/// Packages of the host.
pub fn packages(suite: Suite) -> Vec<&'static str> {
    let in_suite = |word: &'static str| match word.split_once('/') {
        Some((package, only)) => (only == suite.name()).then_some(package),
        None => Some(word),
    };
    lines(PACKAGES).flat_map(str::split_whitespace).filter_map(in_suite).collect()
}

/// Patterns of paths that are left out of the host image. dpkg compares them with the paths in a package,
/// and Debian 13 has moved `/lib` to `/usr/lib` there.
pub fn left_out() -> Vec<String> {
    let moved = lines(LEFT_OUT).filter(|path| path.starts_with("/lib/")).map(|path| format!("/usr{path}"));
    lines(LEFT_OUT).map(str::to_owned).chain(moved).collect()
}

fn lines(text: &'static str) -> impl Iterator<Item = &'static str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Key of the host image.
pub fn image_key(suite: Suite) -> String {
    key(&[IMAGE_VERSION, suite.name(), SETUP, PACKAGES, LEFT_OUT, &ROOT_SIZE.to_string()])
}

/// Key of the Debian guest image.
pub fn guests_key() -> String {
    key(&[GUESTS_VERSION, GUEST_SETUP, &GUEST_PACKAGES.join(" "), GUEST_SUITE.name()])
}

/// A short key for a list of texts: the first 8 bytes of the SHA-256 of all of them, in hexadecimal. The
/// length of each text is hashed before it, so that the key also depends on the boundaries between them.
pub fn key(parts: &[&str]) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update(part.len().to_le_bytes());
        hash.update(part.as_bytes());
    }
    hash.finalize().iter().take(8).fold(String::new(), |mut text, byte| {
        _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_key_depends_on_every_part_and_on_their_boundaries() {
        let base = key(&["ab", "c"]);
        assert_eq!(base.len(), 16);
        assert_eq!(base, key(&["ab", "c"]));
        assert_ne!(base, key(&["a", "bc"]));
        assert_ne!(base, key(&["ab", "c", ""]));
        assert_ne!(base, key(&["ab", "d"]));
    }

    #[test]
    fn package_lists_are_parsed_without_comments_and_blank_lines() {
        assert!(packages(Suite::Trixie).contains(&"linux-image-cloud-amd64"));
        assert!(packages(Suite::Trixie).iter().all(|p| !p.is_empty() && !p.contains(['#', ',', ' '])));
        assert!(packages(Suite::Trixie).contains(&"virtiofsd"));
        assert!(!packages(Suite::Bookworm).contains(&"virtiofsd"));
        assert!(left_out().iter().all(|p| p.starts_with('/')));
    }
}
