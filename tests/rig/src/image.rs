//! Builds the host image with `mmdebstrap`: root disk, kernel, initramfs, ssh key, and the static busybox for
//! guest images. Needs no loop device, and no root if the user has sub-uids.

use crate::cache::{self, Cache, Entry, Kind};
use crate::leash::{self, Leash};
use crate::recipe::Suite;
use crate::say::say;
use crate::work::{self, WorkFolder};
use crate::{programs, recipe, shell};
use std::fmt::Display;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// Why an image cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cache failed.
    #[error("cannot use the cache")]
    Cache(#[from] cache::Error),
    /// Programs are missing.
    #[error("this machine cannot build images")]
    Missing(#[from] programs::Missing),
    /// No folder to build in.
    #[error("cannot start a build")]
    Folder(#[from] work::Error),
    /// A step could not be started, or was ended by a signal or the time limit.
    #[error("cannot {what}")]
    Run {
        /// The step.
        what: &'static str,
        /// The cause.
        #[source]
        source: leash::Error,
    },
    /// A step failed and printed the reason to standard error.
    #[error("{what} failed{hint}")]
    Step {
        /// The step.
        what: &'static str,
        /// A hint for the user, or empty.
        hint: &'static str,
    },
    /// A file could not be written.
    #[error("cannot write {path}")]
    Write {
        /// The file.
        path: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

const HINT_USER: &str = "; without root this needs user namespaces, newuidmap (package uidmap) and a line for \
    this user in /etc/subuid and /etc/subgid - or run `blixard-rig build` as root with BLIXARD_RIG_CACHE set";

/// Returns the host image. Builds it if there is none for this recipe.
pub fn ensure(suite: Suite, cache: &Cache, leash: &Leash) -> Result<Entry, Error> {
    cache.ensure(Kind::Image, &recipe::image_key(suite), leash, |new| build(suite, new, leash))
}

fn build(suite: Suite, new: &Path, leash: &Leash) -> Result<(), Error> {
    programs::check()?;
    say(format_args!("building the host image of {} (once for this recipe)", suite.name()));
    let start = Instant::now();
    let builder = Builder::new(leash)?;
    let root = builder.work.path().join("root");
    let out = builder.out()?;
    let mut command = builder.mmdebstrap();
    command.args(["--variant=minbase", "--components=main", "--format=directory"]);
    command.arg(leave_out(&recipe::left_out()));
    command.arg(format!("--include={}", recipe::packages(suite).join(",")));
    command.arg(suite.name()).arg(&root).args(sources(suite));
    builder.step("install the packages", &mut command)?;
    builder.step("prepare the root file system", &mut builder.inside(&finish_script(&root, &out)))?;
    for name in ["kernel", "initramfs", "busybox", "applets", "key", "root.ext4"] {
        builder.take(&out.join(name), &new.join(name))?;
    }
    chmod(&new.join("key"), 0o600)?; // ssh refuses keys that other users can read
    say(format_args!("host image built in {:.0} s", start.elapsed().as_secs_f32()));
    Ok(())
}

/// An option of `mmdebstrap` that leaves out the files that match these patterns. With `--dpkgopt` it would
/// start Python for each essential package, which takes a quarter of a build.
pub fn leave_out(patterns: &[impl Display]) -> String {
    let lines: Vec<_> = patterns.iter().map(|path| shell::quote(&format!("path-exclude={path}"))).collect();
    let extracted: Vec<_> = patterns.iter().map(|path| format!(".{path}")).collect();
    format!(
        "--extract-hook=cd \"$1\" && printf '%s\\n' {} >etc/dpkg/dpkg.cfg.d/left-out && rm -rf {}",
        lines.join(" "),
        extracted.join(" ")
    )
}

/// A script for the owner of the new file system: prepares it, then copies out the files that QEMU needs.
/// Sub-uids cannot create device nodes, so the one that is needed is bind-mounted in their own mount
/// namespace.
fn finish_script(root: &Path, out: &Path) -> String {
    let (root, out) = (shell::quote(&root.to_string_lossy()), shell::quote(&out.to_string_lossy()));
    format!(
        "set -eu; umask 022
        [ -c {root}/dev/null ] || {{ : >{root}/dev/null; mount --bind /dev/null {root}/dev/null; bound=1; }}
        chroot {root} /bin/sh -c {setup}
        [ -z \"${{bound-}}\" ] || {{ umount {root}/dev/null; rm {root}/dev/null; }}
        for file in boot/rig/kernel boot/rig/initramfs boot/rig/applets bin/busybox; do cp -L {root}/$file {out}; done
        cp {root}/root/.ssh/id_ed25519 {out}/key
        mkfs.ext4 -qF -L root -E lazy_itable_init=1 -d {root} {out}/root.ext4 {size}
        chmod 644 {out}/*",
        setup = shell::quote(recipe::SETUP),
        size = recipe::ROOT_SIZE >> 10, // a size without a unit is in KiB
    )
}

fn remove_script(paths: &[&Path]) -> String {
    let paths: Vec<_> = paths.iter().map(|path| shell::quote(&path.to_string_lossy())).collect();
    // Our own files, such as the folders themselves, are deleted with the working folder.
    format!("for d in {}; do find $d -xdev -mindepth 1 -delete 2>/dev/null || :; done", paths.join(" "))
}

/// Runs `mmdebstrap` as root, or as a user in a namespace of sub-uids.
pub struct Builder<'a> {
    leash: &'a Leash,
    work: WorkFolder,
    root: bool,
}

impl<'a> Builder<'a> {
    /// Creates a working folder that the sub-uids can enter.
    pub fn new(leash: &'a Leash) -> Result<Self, Error> {
        let work = WorkFolder::for_a_build()?;
        let root = nix::unistd::geteuid().is_root();
        if !root {
            chmod(work.path(), 0o711)?;
        }
        make_open(&work.path().join("tmp"))?;
        Ok(Self { leash, work, root })
    }

    /// A command with the common arguments of `mmdebstrap`.
    pub fn mmdebstrap(&self) -> Command {
        let mut command = self.tied("mmdebstrap");
        command.arg(if self.root { "--mode=root" } else { "--mode=unshare" });
        command.args(["--aptopt=Acquire::Languages none", "--dpkgopt=force-unsafe-io"]);
        command.env("TMPDIR", self.work.path().join("tmp"));
        command
    }

    /// A program in its own process namespace, whose descendants die with it. Without root we cannot create
    /// one here without losing the sub-uids. Then processes of a killed `mmdebstrap` run to their end.
    fn tied(&self, program: &str) -> Command {
        if !self.root {
            return programs::command(program);
        }
        let mut command = programs::command("unshare");
        command.args(["--pid", "--fork", "--kill-child", "--mount-proc", program]);
        command
    }

    /// A folder for results, which the sub-uids can write to.
    pub fn out(&self) -> Result<PathBuf, Error> {
        let out = self.work.path().join("out");
        make_open(&out)?;
        Ok(out)
    }

    /// Copies a result to its place. The copy belongs to us and stays sparse.
    pub fn take(&self, from: &Path, to: &Path) -> Result<(), Error> {
        let mut copy = programs::command("cp");
        copy.arg("--sparse=always").arg(from).arg(to);
        self.step("copy the results", &mut copy)
    }

    /// A shell script that runs as the owner of the files that `mmdebstrap` has created.
    fn inside(&self, script: &str) -> Command {
        let mut command = self.tied(if self.root { "sh" } else { "mmdebstrap" });
        if !self.root {
            command.args(["--unshare-helper", "unshare", "--mount", "sh"]);
        }
        command.args(["-c", script]).env("LC_ALL", "C.UTF-8");
        command
    }

    /// Runs one step; its output goes to standard error.
    pub fn step(&self, what: &'static str, command: &mut Command) -> Result<(), Error> {
        command.stdin(Stdio::null()).stdout(io::stderr());
        let status = self.leash.run(command).map_err(|source| Error::Run { what, source })?;
        let hint = if self.root { "" } else { HINT_USER };
        if status.success() { Ok(()) } else { Err(Error::Step { what, hint }) }
    }
}

impl Drop for Builder<'_> {
    fn drop(&mut self) {
        // Files of the sub-uids may be left, which only their namespace can remove.
        if !self.root {
            let left =
                [self.work.path().join("root"), self.work.path().join("out"), self.work.path().join("tmp")];
            let left = left.each_ref().map(PathBuf::as_path);
            _ = self.step("remove the root file system", &mut self.inside(&remove_script(&left)));
        }
    }
}

fn make_open(folder: &Path) -> Result<(), Error> {
    let write = |source| Error::Write { path: folder.display().to_string(), source };
    fs::create_dir(folder).map_err(write)?;
    // Sub-uids must be able to write here. The folder above has a random name and is deleted after the build.
    chmod(folder, 0o1777)
}

fn chmod(path: &Path, mode: u32) -> Result<(), Error> {
    let write = |source| Error::Write { path: path.display().to_string(), source };
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(write)
}

/// Package sources: `$BLIXARD_RIG_MIRROR`, or those of this machine if it has the same Debian release.
/// Without either, `mmdebstrap` uses Debian's own mirrors.
pub fn sources(suite: Suite) -> Vec<String> {
    if let Some(mirror) = std::env::var("BLIXARD_RIG_MIRROR").ok().filter(|mirror| !mirror.is_empty()) {
        return vec![mirror];
    }
    let listed =
        fs::read_dir("/etc/apt/sources.list.d").into_iter().flatten().flatten().map(|entry| entry.path());
    std::iter::once(PathBuf::from("/etc/apt/sources.list"))
        .chain(listed)
        .filter(|file| file.extension().is_some_and(|e| e == "list" || e == "sources"))
        .filter(|file| fs::read_to_string(file).is_ok_and(|text| is_debian(&text, suite)))
        .map(|file| file.to_string_lossy().into_owned())
        .collect()
}

/// Whether a list of package sources is for a Debian release: it must contain the suite and the component
/// `main` as words.
fn is_debian(text: &str, suite: Suite) -> bool {
    let words =
        || text.lines().filter(|line| !line.trim_start().starts_with('#')).flat_map(str::split_whitespace);
    words().any(|word| word == suite.name()) && words().any(|word| word == "main")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_debian_of_the_right_release_is_a_source() {
        assert!(is_debian("deb http://deb.debian.org/debian trixie main\n", Suite::Trixie));
        let is_debian = |text| is_debian(text, Suite::Bookworm);
        assert!(!is_debian("deb http://deb.debian.org/debian trixie main\n"));
        assert!(is_debian(
            "Types: deb\nURIs: http://deb.debian.org/debian\nSuites: bookworm\nComponents: main\n"
        ));
        assert!(is_debian("deb http://deb.debian.org/debian bookworm main\n"));
        assert!(!is_debian("# deb http://deb.debian.org/debian bookworm main\n"));
        assert!(!is_debian("deb https://packages.example.com/apt cloud-sdk-bookworm main\n"));
        assert!(!is_debian("deb http://archive.ubuntu.com/ubuntu noble main\n"));
    }
}
