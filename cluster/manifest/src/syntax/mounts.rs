//! Mounts in both forms of Docker: `SOURCE:/PATH:OPTIONS` and `type=volume,src=NAME,dst=/PATH`.

use blixard_api::attachments::Tmpfs;
use blixard_api::volume::check_volume_name;

use super::tmpfs::{parse_bytes, parse_mode};
use super::units::parse_mib;
use crate::local::folder::{clean, is_path};

/// What the VM sees at a path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Source {
    /// Name of a volume, or a path of this computer. Empty for an anonymous volume or a tmpfs.
    pub from: String,
    /// Path in the guest.
    pub to: String,
    /// The guest cannot write to it.
    pub read_only: bool,
    /// Size of a volume that is created.
    pub size_mib: Option<u64>,
    /// Storage of a volume that is created.
    pub storage: Option<String>,
    /// An empty volume does not get the image's files.
    pub no_copy: bool,
    /// A path of this computer is copied instead of shared.
    pub asks_copy: bool,
    /// The folder or file in the volume.
    pub subpath: Option<String>,
    /// A missing path of this computer is an error.
    pub must_exist: bool,
    /// It is a folder in memory.
    pub tmpfs: Option<Tmpfs>,
}

const FORM: &str = "NAME:/PATH, NAME:/PATH:ro, ./FOLDER:/PATH or /PATH is needed";

/// Parses `[SOURCE:]/PATH[:OPTIONS]`.
///
/// # Errors
/// What is possible.
pub fn parse_volume(text: &str) -> Result<Source, String> {
    let (source, unknown) = parse_volume_leniently(text)?;
    unknown.first().map_or(Ok(source), |option| Err(not_possible(option)))
}

/// The same, but it returns the options that it does not know.
///
/// # Errors
/// What is possible.
pub fn parse_volume_leniently(text: &str) -> Result<(Source, Vec<String>), String> {
    let (from, to, options) = match *text.split(':').collect::<Vec<_>>().as_slice() {
        [to] => ("", to, None),
        [from, to] if !from.is_empty() => (from, to, None),
        [from, to, options] if !from.is_empty() => (from, to, Some(options)),
        _ => return Err(FORM.into()),
    };
    let mut source = Source { from: from.into(), to: to.into(), ..Source::default() };
    let mut unknown = vec![];
    for option in options.into_iter().flat_map(|options| options.split(',')) {
        if !source.set_if_known(option)? {
            unknown.push(option.to_owned());
        }
    }
    Ok((source.check()?, unknown))
}

fn not_possible(option: &str) -> String {
    format!("{option:?} is not possible; ro, rw, copy, nocopy, size=SIZE and storage=NAME are")
}

/// Splits a line of CSV, in which a field with commas has quotes.
fn fields(text: &str) -> impl Iterator<Item = String> {
    let mut is_quoted = false;
    let ends = move |letter: char| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    };
    text.split(ends).map(|field| {
        let quoted = field.strip_circumfix('"', '"');
        quoted.map_or_else(|| field.to_owned(), |field| field.replace("\"\"", "\""))
    })
}

/// Parses `type=volume,src=NAME,dst=/PATH,readonly`.
pub fn parse_mount(text: &str) -> Result<Source, String> {
    let fields: Vec<String> = fields(text).collect();
    let kind = fields.iter().rev().find_map(|it| it.to_lowercase().strip_prefix("type=").map(str::to_owned));
    let kind = kind.as_deref().unwrap_or("volume");
    let (mut source, mut tmpfs) =
        (Source { must_exist: kind == "bind", ..Source::default() }, Tmpfs::default());
    for field in &fields {
        let (key, value) = field.split_once('=').unwrap_or((field, ""));
        match (kind, key.to_lowercase().as_str()) {
            ("volume" | "bind" | "tmpfs", "type" | "consistency") => {}
            (_, "type") => return Err("the type can be volume, bind or tmpfs".into()),
            ("volume" | "bind", "src" | "source") => source.from = value.into(),
            (_, "dst" | "destination" | "target") => source.to = value.into(),
            (_, "ro" | "readonly") => source.read_only = parse_flag(value)?,
            ("volume", "volume-nocopy") => source.no_copy = parse_flag(value)?,
            ("volume", "volume-subpath") => source.subpath = parse_subpath(value)?,
            ("volume", "volume-driver") if value == "local" => {}
            ("volume", "volume-driver") if value.contains("rbd") || value.contains("ceph") => {
                return Err("volumes have no drivers; after `blixard storage add`, use storage=NAME".into());
            }
            ("volume", "volume-driver" | "volume-opt") => {
                return Err("volumes have no drivers; mount it on the host, and use its path".into());
            }
            ("volume", "volume-label") => return Err("set labels with: blixard volume create --label".into()),
            ("bind", "bind-propagation") => source.set(value)?,
            ("bind", "bind-create-src") => source.must_exist = !parse_flag(value)?,
            ("bind", "bind-recursive") if matches!(value, "enabled" | "readonly") => {}
            ("tmpfs", "tmpfs-size") => tmpfs.size_bytes = Some(parse_bytes(value)?).filter(|it| *it > 0),
            ("tmpfs", "tmpfs-mode") => tmpfs.mode = Some(parse_mode(value)?),
            _ => source.set(field).map_err(|why| format!("with type={kind}, {why}"))?,
        }
    }
    if is_path(&source.from) != (kind == "bind") {
        return Err("type=volume needs the name of a volume, type=bind a path such as ./FOLDER".into());
    }
    if source.to.is_empty() {
        return Err("dst=/PATH is needed".into());
    }
    if kind == "tmpfs" {
        source.tmpfs = Some(Tmpfs { path: clean(&source.to)?, read_only: source.read_only, ..tmpfs });
    }
    source.check()
}

fn parse_flag(text: &str) -> Result<bool, String> {
    match text.to_lowercase().as_str() {
        "" | "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(format!("{text:?} is neither true nor false")),
    }
}

fn parse_subpath(text: &str) -> Result<Option<String>, String> {
    let names: Vec<&str> = text.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    if text.starts_with('/') || names.contains(&"..") {
        return Err(format!("the subpath {text:?} must be a relative path within the volume"));
    }
    Ok((!names.is_empty()).then(|| names.join("/")))
}

impl Source {
    fn set(&mut self, option: &str) -> Result<(), String> {
        if self.set_if_known(option)? { Ok(()) } else { Err(not_possible(option)) }
    }

    fn set_if_known(&mut self, option: &str) -> Result<bool, String> {
        match option.split_once('=').unwrap_or((option, "")) {
            ("ro" | "readonly", value) => self.read_only = parse_flag(value)?,
            ("rw", "") => self.read_only = false,
            ("nocopy", "") => self.no_copy = true,
            ("copy", "") => self.asks_copy = true,
            // How Docker labels and caches folders, and follows mounts of the host.
            (
                "z" | "Z" | "cached" | "delegated" | "consistent" | "private" | "rprivate" | "slave"
                | "rslave",
                "",
            ) => {}
            ("shared" | "rshared", "") => {
                return Err(format!("mounts in a VM never appear on the host; leave out {option}"));
            }
            ("size", size) => self.size_mib = Some(parse_mib(size)?),
            ("storage", "") => return Err("storage=NAME is needed; blixard storage ls lists them".into()),
            ("storage", name) => self.storage = Some(name.into()),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn check(mut self) -> Result<Self, String> {
        self.to = clean(&self.to).map_err(|why| format!("{why}: {FORM}"))?;
        if self.from.is_empty() && self.tmpfs.is_none() && (self.read_only || self.subpath.is_some()) {
            return Err("an anonymous volume is writable and has no subpath; name it with src=NAME".into());
        }
        if self.from.is_empty() || is_path(&self.from) {
            return if self.size_mib.is_some() {
                Err("only volumes with a name have a size".into())
            } else if self.storage.is_some() {
                Err("only volumes with a name have a storage; the others follow the VM's disk".into())
            } else {
                Ok(self)
            };
        }
        // The node explains why a VM cannot have a snapshot.
        let name = self.from.split_once('@').map_or(self.from.as_str(), |(source, _)| source);
        let wrong =
            |form| format!("{:?} is not the name of a volume: it {form}; a folder begins with ./", self.from);
        check_volume_name(name).map_err(wrong)?;
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::syntax::tmpfs::parse_tmpfs;

    fn source(from: &str, to: &str, read_only: bool, size_mib: Option<u64>) -> Source {
        Source { from: from.into(), to: to.into(), read_only, size_mib, ..Source::default() }
    }

    #[test]
    fn volumes_and_folders_are_told_apart_in_both_forms_of_docker() {
        for (text, expected) in [
            ("pg_data:/var/lib/postgresql", source("pg_data", "/var/lib/postgresql", false, None)),
            ("data:/srv/:ro,size=20G", source("data", "/srv", true, Some(20 << 10))),
            ("/var//lib/./data/", source("", "/var/lib/data", false, None)),
            ("root:/", source("root", "/", false, None)),
            ("./site:/srv:ro,z", source("./site", "/srv", true, None)),
        ] {
            assert_eq!(parse_volume(text), Ok(expected), "{text}");
        }
        let copied = Ok(Source { asks_copy: true, must_exist: true, ..source("./a", "/a", true, None) });
        assert_eq!(parse_mount("type=bind,src=./a,dst=/a,ro,copy"), copied);
        assert!(parse_volume("./a:/a:copy").unwrap().asks_copy);
        let data = source("data", "/srv", true, None);
        let stored = Ok(Source { storage: Some("ceph".into()), ..data.clone() });
        assert_eq!(parse_volume("data:/srv:storage=ceph,ro"), stored);
        assert_eq!(parse_mount("src=data,dst=/srv,ro,storage=ceph"), stored);
        assert_eq!(parse_mount("type=volume,src=data,dst=/srv,readonly"), Ok(data.clone()));
        assert_eq!(parse_mount("source=data,target=/srv,ro=true"), Ok(data));
        let bound = Source { must_exist: true, ..source("/a,b", "/b", false, None) };
        assert_eq!(parse_mount(r#"type=bind,"src=/a,b",dst=/b"#), Ok(bound));
        let part = parse_mount("src=v,dst=/b,volume-subpath=./x/,volume-nocopy").unwrap();
        assert_eq!((part.subpath.as_deref(), part.no_copy), (Some("x"), true));
        let tmpfs = parse_mount("dst=/t,type=tmpfs,tmpfs-size=1m,tmpfs-mode=700").unwrap().tmpfs;
        assert_eq!(tmpfs, Some(parse_tmpfs("/t:size=1048576,mode=700").unwrap()));
    }

    #[test]
    fn ambiguous_and_invalid_mounts_are_refused_with_a_valid_form() {
        for (text, part) in [
            (":/data", "NAME:/PATH"),
            ("data", "NAME:/PATH"),
            ("data:srv", "absolute path"),
            ("data:/a:/b", "ro, rw"),
            ("data:/a:ro:ro", "NAME:/PATH"),
            ("my data:/a", "begins with ./"),
            ("data:/a:size=20", "20G"),
            ("./a:/a:size=1G", "only volumes"),
            ("./a:/a:storage=ceph", "only volumes"),
            ("data:/a:storage", "storage=NAME"),
        ] {
            let error = parse_volume(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
        for text in [
            "type=volume,src=/a,dst=/b",
            "type=bind,src=a,dst=/b",
            "src=a",
            "type=tmpfs,src=a,dst=/a",
            "src=a,dst=/b,volume-subpath=../x",
        ] {
            assert!(parse_mount(text).is_err(), "{text}");
        }
    }
}
