//! What an image has beside the store, and what its VMs run. Pure.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::nar::Entry;

/// Init makes a workload with this name process 1.
const INIT: &str = "/sbin/init";
/// SIGRTMIN+3 shuts systemd down. Init cannot see that the script of NixOS becomes systemd.
const SYSTEMD_STOP: &str = "37";
const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n";
const GROUP: &str = "root:x:0:\nnogroup:x:65534:\n";

/// An entry outside the store.
pub enum Extra {
    /// With its mode.
    Folder(u32),
    Link(PathBuf),
    File(&'static str),
}

/// The store paths that the user has asked for, and what is known about them.
#[derive(Default)]
pub struct Package {
    /// The outputs, which are store paths.
    pub outputs: Vec<String>,
    /// `meta.mainProgram`.
    pub main_program: Option<String>,
    /// The programs of the outputs, by name.
    pub programs: BTreeMap<PathBuf, PathBuf>,
    /// The output that is a NixOS system.
    pub system: Option<PathBuf>,
}

impl Package {
    pub fn new(outputs: Vec<String>) -> Self {
        Self { outputs, ..Self::default() }
    }

    /// Learns from an entry of the store path `root`.
    pub fn notice(&mut self, root: &str, path: &Path, entry: &Entry<'_>) {
        let inner = path.strip_prefix(root).ok().filter(|_| self.outputs.iter().any(|output| output == root));
        let Some(inner) = inner else { return };
        if inner == Path::new("nixos-version") {
            self.system = Some(root.into());
        }
        let can_run = matches!(entry, Entry::Link(_) | Entry::File { is_executable: true, .. });
        let name = match (inner.to_str(), inner.parent()) {
            (Some(""), _) if matches!(entry, Entry::File { .. }) => Some(Path::new(name_of(root))),
            // `buildEnv` links the whole folder if only one package has programs.
            (Some("bin"), _) if matches!(entry, Entry::Link(_)) => Some(Path::new("")),
            (_, Some(folder)) if folder == Path::new("bin") => inner.file_name().map(Path::new),
            _ => None,
        };
        // Wrappers hide the real programs behind a dot.
        if let Some(name) = name.filter(|name| can_run && !name.to_string_lossy().starts_with('.')) {
            self.programs.entry(name.to_owned()).or_insert_with(|| path.to_owned());
        }
    }

    /// The name of the package without its version.
    pub fn name(&self) -> &str {
        // Further outputs have their own name behind that of the package.
        self.outputs.iter().map(|path| name_of(path)).min_by_key(|name| name.len()).unwrap_or_default()
    }

    /// The program that VMs run: as for `nix run`, or else the only one.
    pub fn command(&self) -> Option<PathBuf> {
        if self.system.is_some() {
            return Some(INIT.into());
        }
        let has_folder = self.programs.contains_key(Path::new(""));
        let named =
            self.main_program.iter().map(Path::new).find(|it| has_folder || self.programs.contains_key(*it));
        let usual = Some(Path::new(self.name())).filter(|name| self.programs.contains_key(*name));
        let only = self.programs.keys().next().filter(|_| self.programs.len() == 1 && !has_folder);
        Some(Path::new("/bin").join(named.or(usual).or(only.map(PathBuf::as_path))?))
    }

    /// The entries outside the store, each folder before its content.
    pub fn extras(&self) -> Vec<(PathBuf, Extra)> {
        let folders = [("/etc", 0o755), ("/root", 0o700), ("/tmp", 0o1777), ("/var", 0o755)];
        let mut extras = Vec::from(folders.map(|(path, mode)| (path.into(), Extra::Folder(mode))));
        if let Some(system) = &self.system {
            // The system creates all other files when it starts.
            extras.push(("/sbin".into(), Extra::Folder(0o755)));
            extras.push((INIT.into(), Extra::Link(system.join("init"))));
            return extras;
        }
        extras
            .extend([("/etc/passwd".into(), Extra::File(PASSWD)), ("/etc/group".into(), Extra::File(GROUP))]);
        if let Some(folder) = self.programs.get(Path::new("")) {
            extras.push(("/bin".into(), Extra::Link(folder.clone())));
            return extras;
        }
        extras.push(("/bin".into(), Extra::Folder(0o755)));
        extras.extend(
            self.programs
                .iter()
                .map(|(name, path)| (Path::new("/bin").join(name), Extra::Link(path.clone()))),
        );
        extras
    }

    /// How to run the image (OCI image specification, config.md).
    pub fn config(&self) -> Value {
        let command: Vec<_> = self.command().iter().map(|path| path.to_string_lossy().into_owned()).collect();
        let labels = json!({ "blixard.nix-path": self.outputs.join(" ") });
        // A command instead of an entry point, so that users can run another program.
        match self.system {
            Some(_) => json!({
                "Cmd": command, "Labels": labels, "StopSignal": SYSTEMD_STOP,
                "Env": ["PATH=/run/wrappers/bin:/run/current-system/sw/bin", "container=blixard"],
            }),
            None => json!({ "Cmd": command, "Labels": labels, "Env": ["PATH=/bin"] }),
        }
    }
}

/// The name in a store path. As in Nix, the version begins at the first hyphen that no letter follows.
fn name_of(path: &str) -> &str {
    let last = path.rsplit('/').next().unwrap_or_default();
    let name = last.split_once('-').map_or(last, |(_hash, name)| name);
    let is_version = |at: &usize| !name.as_bytes().get(at + 1).is_some_and(u8::is_ascii_alphabetic);
    let end = name.match_indices('-').map(|(at, _)| at).find(is_version);
    end.and_then(|end| name.get(..end)).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_is_the_main_program_the_one_named_as_the_package_or_the_only_one() {
        let root = "/nix/store/0a-gnu-hello-2.12-rc1";
        for (main, files, expected) in [
            (Some("b"), "bin/b bin/gnu-hello", Some("/bin/b")),
            (Some("gone"), "bin/b bin/gnu-hello", Some("/bin/gnu-hello")),
            (None, "bin/a bin/.a-wrapped libexec/b bin/more/c", Some("/bin/a")),
            (None, "bin/a bin/b", None),
            (None, "bin", None),
            (Some("a"), "bin", Some("/bin/a")),
            (None, "init nixos-version", Some(INIT)),
        ] {
            let mut package =
                Package { main_program: main.map(Into::into), ..Package::new(vec![root.into()]) };
            for file in files.split(' ') {
                package.notice(root, &Path::new(root).join(file), &Entry::Link(Path::new("x")));
            }
            package.notice(
                "/nix/store/0b-lib",
                Path::new("/nix/store/0b-lib/bin/z"),
                &Entry::Link(Path::new("x")),
            );
            assert_eq!(package.command().as_deref(), expected.map(Path::new), "{files}");
        }
    }
}
