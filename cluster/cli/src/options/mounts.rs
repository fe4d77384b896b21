//! Options of `run` for volumes: `-v` and `--mount`, as in Docker.

use blixard_api::attachments::{Attachments, Mount};
use blixard_api::volume::check_volume_name;
use clap::Args;

use crate::error::CliError;
use crate::local::folder::{Folder, is_path};
use crate::units::parse_mib;

/// Volumes of a new VM.
#[derive(Debug, Args)]
#[command(next_help_heading = "Volumes")]
pub struct MountOptions {
    /// Volume, which is created if it does not exist, or a folder of this computer to copy; size=20G sets the
    /// size of a new volume
    ///
    /// The forms are `NAME:/PATH`, `NAME:/PATH:size=20G` and `./FOLDER:/PATH`. With `:ro` the VM cannot write
    /// there.
    #[arg(short = 'v', long = "volume", value_name = "SOURCE:/PATH[:ro]", value_parser = parse_volume)]
    pub volumes: Vec<Source>,
    /// The same in the other form of Docker: type=volume,src=NAME,dst=/PATH,readonly
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = parse_mount)]
    pub mount: Vec<Source>,
}

/// What the VM sees at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// Name of a volume, or a path of this computer.
    pub from: String,
    /// Path in the guest.
    pub to: String,
    /// The guest cannot write to it.
    pub read_only: bool,
    /// Size of a volume that is created.
    pub size_mib: Option<u64>,
}

const FORM: &str = "NAME:/PATH, NAME:/PATH:ro or ./FOLDER:/PATH is needed";

/// Parses `SOURCE:/PATH[:OPTIONS]`.
///
/// # Errors
/// What is possible.
pub fn parse_volume(text: &str) -> Result<Source, String> {
    let mut parts = text.split(':');
    let (Some(from), to, options, None) = (parts.next(), parts.next(), parts.next(), parts.next()) else {
        return Err(FORM.into());
    };
    let Some(to) = to else {
        return Err(if from.starts_with('/') {
            format!(
                "the VM's own disk keeps {from} already; to keep it without the VM, name a volume: NAME:{from}"
            )
        } else {
            FORM.into()
        });
    };
    let mut source = Source { from: from.into(), to: to.into(), read_only: false, size_mib: None };
    for option in options.into_iter().flat_map(|options| options.split(',')) {
        source.set(option)?;
    }
    source.check()
}

/// Parses `type=volume,src=NAME,dst=/PATH,readonly`.
fn parse_mount(text: &str) -> Result<Source, String> {
    let mut source = Source { from: String::new(), to: String::new(), read_only: false, size_mib: None };
    let mut kind = "volume";
    for part in text.split(',') {
        match part.split_once('=') {
            Some(("type", value @ ("volume" | "bind"))) => kind = value,
            Some(("type", "tmpfs")) => {
                return Err("in a VM, mount it: exec VM mount -t tmpfs none /PATH".into());
            }
            Some(("type", _)) => return Err("the type can be volume or bind".into()),
            Some(("src" | "source", value)) => source.from = value.into(),
            Some(("dst" | "destination" | "target", value)) => source.to = value.into(),
            _ => source.set(part)?,
        }
    }
    if source.from.is_empty() || source.to.is_empty() {
        return Err("src=NAME and dst=/PATH are needed".into());
    }
    if is_path(&source.from) != (kind == "bind") {
        return Err("type=volume needs the name of a volume, type=bind a path such as ./FOLDER".into());
    }
    source.check()
}

impl Source {
    fn set(&mut self, option: &str) -> Result<(), String> {
        match option.split_once('=').unwrap_or((option, "")) {
            ("ro" | "readonly", "" | "true" | "1") => self.read_only = true,
            ("rw", "") | ("ro" | "readonly", "false" | "0") => self.read_only = false,
            // How Docker labels, caches and fills folders. They mean nothing to a VM.
            ("z" | "Z" | "cached" | "delegated" | "consistent" | "nocopy", "") => {}
            ("size", size) => self.size_mib = Some(parse_mib(size)?),
            _ => return Err(format!("{option:?} is not possible; ro, rw and size=SIZE are")),
        }
        Ok(())
    }

    fn check(mut self) -> Result<Self, String> {
        if !self.to.starts_with('/') {
            return Err(format!("{:?} is not an absolute path in the VM: {FORM}", self.to));
        }
        if self.to.len() > 1 {
            self.to.truncate(self.to.trim_end_matches('/').len().max(1));
        }
        if is_path(&self.from) {
            return if self.size_mib.is_some() { Err("only volumes have a size".into()) } else { Ok(self) };
        }
        // The node explains why a VM cannot have a snapshot.
        let name = self.from.split_once('@').map_or(self.from.as_str(), |(source, _)| source);
        let wrong =
            |form| format!("{:?} is not the name of a volume: it {form}; a folder begins with ./", self.from);
        check_volume_name(name).map_err(wrong)?;
        Ok(self)
    }
}

impl MountOptions {
    fn all(&self) -> impl Iterator<Item = &Source> {
        self.volumes.iter().chain(&self.mount)
    }

    /// Adds the volumes.
    pub fn add_to(&self, attachments: &mut Attachments) {
        let volumes = self.all().filter(|source| !is_path(&source.from));
        attachments.mounts.extend(volumes.map(|source| Mount {
            volume: source.from.clone(),
            path: source.to.clone(),
            read_only: source.read_only,
            size_mib: source.size_mib,
            ..Mount::default()
        }));
    }

    /// Folders of this computer that the VM gets a copy of.
    ///
    /// # Errors
    /// A folder does not exist, or its path in the VM is not possible.
    pub fn folders(&self) -> Result<Vec<Folder>, CliError> {
        let folders = self.all().filter(|source| is_path(&source.from));
        folders.map(|source| Folder::new(&source.from, &source.to, source.read_only)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(from: &str, to: &str, read_only: bool, size_mib: Option<u64>) -> Source {
        Source { from: from.into(), to: to.into(), read_only, size_mib }
    }

    #[test]
    fn volumes_and_folders_are_told_apart_in_both_forms_of_docker() {
        for (text, expected) in [
            ("pg_data:/var/lib/postgresql", source("pg_data", "/var/lib/postgresql", false, None)),
            ("data:/srv/:ro,size=20G", source("data", "/srv", true, Some(20 << 10))),
            ("root:/", source("root", "/", false, None)),
            ("./site:/srv:ro,z", source("./site", "/srv", true, None)),
        ] {
            assert_eq!(parse_volume(text), Ok(expected), "{text}");
        }
        let data = source("data", "/srv", true, None);
        assert_eq!(parse_mount("type=volume,src=data,dst=/srv,readonly"), Ok(data.clone()));
        assert_eq!(parse_mount("source=data,target=/srv,ro=true"), Ok(data));
        assert_eq!(parse_mount("type=bind,src=/a,dst=/b"), Ok(source("/a", "/b", false, None)));
    }

    #[test]
    fn ambiguous_and_invalid_mounts_are_refused_with_a_valid_form() {
        for (text, part) in [
            ("/var/lib/data", "NAME:/var/lib/data"),
            ("data", "NAME:/PATH"),
            ("data:srv", "absolute path"),
            ("data:/a:/b", "ro, rw"),
            ("data:/a:ro:ro", "NAME:/PATH"),
            ("my data:/a", "begins with ./"),
            ("data:/a:size=20", "20G"),
            ("./a:/a:size=1G", "only volumes"),
        ] {
            let error = parse_volume(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
        for text in ["type=volume,src=/a,dst=/b", "type=bind,src=a,dst=/b", "src=a", "type=tmpfs,dst=/a"] {
            assert!(parse_mount(text).is_err(), "{text}");
        }
    }
}
