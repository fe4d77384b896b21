//! The volumes that stand for folders of this computer. Each has all that is below its folder, except for
//! the folders of other such volumes. The name of a volume spells its folder, for all computers:
//! `shop.dir.data` is `./data`, `shop.home.data` is `~/data`, and `shop.root.srv.data` is `/srv/data`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};

use blixard_api::attachments::Mount;
use blixard_api::volume::check_volume_name;

use crate::local::paths::clean;

/// Where a volume has its folder, which may also be a file.
const TOP: &str = "files";

/// The word for the folder that a source starts from, and the rest of the source.
fn split(from: &str) -> (&'static str, &str) {
    match from.strip_prefix('~') {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => ("home", rest.trim_start_matches('/')),
        _ if from.starts_with('/') => ("root", from),
        _ => ("dir", from),
    }
}

fn anchor(word: &str, base: &Path) -> Option<PathBuf> {
    match word {
        "dir" => Some(clean(base)),
        "home" => Some(std::env::home_dir().unwrap_or_else(|| "/".into())),
        "root" => Some("/".into()),
        _ => None,
    }
}

/// The absolute path of a source in a file of the folder `base`. Links are not followed, because other
/// computers must get the same names.
pub fn absolute(from: &str, base: &Path) -> PathBuf {
    let (word, rest) = split(from);
    clean(&anchor(word, base).unwrap_or_default().join(rest))
}

/// What a mount shows below the folder of its volume, if it is that of a folder.
pub fn inner_path(mount: &Mount) -> Option<&Path> {
    Path::new(mount.subpath.as_ref()?).strip_prefix(TOP).ok()
}

/// The volumes for the folders of an application.
#[derive(Debug, Clone)]
pub struct FolderVolumes {
    app: String,
    base: PathBuf,
    /// Their names by the absolute paths of their folders.
    names: BTreeMap<PathBuf, String>,
}

impl FolderVolumes {
    /// Those among the volumes of the project.
    pub fn existing<'a>(app: &str, base: &Path, names: impl Iterator<Item = &'a String>) -> Self {
        let folder = |name: &str| {
            let name = name.strip_prefix(app)?.strip_prefix('.')?;
            let (word, rest) = name.split_once('.').unwrap_or((name, ""));
            Some(clean(&anchor(word, base)?.join(decode(rest)?)))
        };
        let names = names.filter_map(|name| Some((folder(name)?, name.clone()))).collect();
        Self { app: app.to_owned(), base: base.to_owned(), names }
    }

    /// The names of all.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.names.values()
    }

    /// The folder that a volume stands for.
    pub fn folder_of(&self, volume: &str) -> Option<&PathBuf> {
        self.names.iter().find_map(|(folder, name)| (name == volume).then_some(folder))
    }

    /// The folder and the name of the volume that has this path.
    pub fn around(&self, path: &Path) -> Option<(&PathBuf, &String)> {
        path.ancestors().find_map(|folder| self.names.get_key_value(folder))
    }

    /// Adds a volume for a path, with a name in the style of the source `from`. If that name is too long, the
    /// volume is that of a folder above.
    pub fn add(&mut self, path: &Path, from: &str) {
        let mut named = path.ancestors().map(|folder| (folder, self.name(folder, split(from).0)));
        let found = named.find(|(_, name)| check_volume_name(name).is_ok());
        let (folder, name) = found.unwrap_or_else(|| (Path::new("/"), format!("{}.root", self.app)));
        self.names.entry(folder.to_owned()).or_insert(name);
    }

    /// The names that a volume for the source `from`, or for a folder above it, would get.
    pub fn possible_names(&self, from: &str) -> Vec<String> {
        let path = absolute(from, &self.base);
        let names = path.ancestors().map(|folder| self.name(folder, split(from).0));
        names.filter(|name| check_volume_name(name).is_ok()).collect()
    }

    fn name(&self, folder: &Path, word: &str) -> String {
        let anchor = anchor(word, &self.base).unwrap_or_default();
        let common = anchor.components().zip(folder.components()).take_while(|(a, b)| a == b).count();
        let up = anchor.components().skip(common).map(|_| Component::ParentDir);
        let parts = up.chain(folder.components().skip(common)).map(encode);
        [self.app.clone(), word.to_owned()].into_iter().chain(parts).collect::<Vec<_>>().join(".")
    }

    /// The mount that shows a path at `to`, if a volume has it.
    pub fn mount(&self, path: &Path, to: &str, read_only: bool) -> Option<Mount> {
        let (folder, name) = self.around(path)?;
        Some(Mount {
            volume: name.clone(),
            path: to.to_owned(),
            read_only,
            subpath: Some(below(TOP, path.strip_prefix(folder).ok()?)),
            create_subpath: true,
            no_copy: true,
            ..Mount::default()
        })
    }

    /// The folders inside a path that have their own volumes, each with its place below `to`.
    pub fn inside(&self, path: &Path, to: &str) -> Vec<(PathBuf, String)> {
        let later = self.names.range(path.to_owned()..).map(|(folder, _)| folder).filter(|it| *it != path);
        later.map_while(|folder| Some((folder.clone(), below(to, folder.strip_prefix(path).ok()?)))).collect()
    }
}

fn below(folder: &str, rest: &Path) -> String {
    clean(&Path::new(folder).join(rest)).to_string_lossy().into_owned()
}

/// A dot separates the names of a path, and `_` escapes.
fn encode(name: Component<'_>) -> String {
    let one = |byte: &u8| match char::from(*byte) {
        c if c.is_ascii_alphanumeric() || c == '-' => c.to_string(),
        c @ ('.' | '_') => format!("_{c}"),
        _ => format!("_{byte:02x}"),
    };
    name.as_os_str().as_encoded_bytes().iter().map(one).collect()
}

fn decode(name: &str) -> Option<OsString> {
    let (mut bytes, mut path) = (name.bytes(), vec![]);
    while let Some(byte) = bytes.next() {
        path.push(match byte {
            // It is a snapshot.
            b'@' => return None,
            b'.' => b'/',
            b'_' => match bytes.next()? {
                escaped @ (b'.' | b'_') => escaped,
                high => u8::from_str_radix(std::str::from_utf8(&[high, bytes.next()?]).ok()?, 16).ok()?,
            },
            other => other,
        });
    }
    Some(OsString::from_vec(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_volume_leads_back_to_its_folder() {
        let (base, long) = (Path::new("/srv/shop"), format!("./deep/{}", "x".repeat(200)));
        for (from, name) in [
            (".", "shop.dir"),
            ("./a/b/", "shop.dir.a.b"),
            ("./a.b", "shop.dir.a_.b"),
            ("./a_/b", "shop.dir.a__.b"),
            ("./ä b", "shop.dir._c3_a4_20b"),
            ("../data", "shop.dir._._..data"),
            ("~/data", "shop.home.data"),
            ("/srv/x/../data", "shop.root.srv.data"),
            (long.as_str(), "shop.dir.deep"),
        ] {
            let (mut first, path) = (FolderVolumes::existing("shop", base, [].iter()), absolute(from, base));
            first.add(&path, from);
            assert_eq!(first.mount(&path, "/x", false).unwrap().volume, name);
            let known = [name.to_owned(), format!("{name}@monday"), "shop-data".into(), "shop2.dir".into()];
            assert_eq!(FolderVolumes::existing("shop", base, known.iter()).names, first.names);
        }
    }
}
