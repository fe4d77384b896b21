//! The guest's files: one word for each path, in a cache or at the beginning of a disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

use blixard_vmm_api::config::DiskConfig;
use blixard_vmm_api::guest::stack::VolumePart;

use super::Vm;

/// What precedes the version in an image. The guest searches for it, because it cannot read EROFS.
pub const VERSION_MARK: &str = "VERSION=";
/// The bytes before the superblock of ext4.
const ROOM: usize = 1024;

pub type Words = BTreeMap<String, String>;

pub fn load(file: &File) -> Words {
    let mut bytes = [0; ROOM];
    file.read_exact_at(&mut bytes, 0).unwrap();
    if bytes[0] == 0 { Words::new() } else { serde_json::from_slice(&bytes).unwrap() }
}

fn text_of(words: &Words) -> String {
    let text = format!("{:ROOM$}", serde_json::to_string(words).unwrap());
    assert_eq!(text.len(), ROOM, "too many words");
    text
}

pub fn store(file: &File, words: &Words) {
    file.write_all_at(text_of(words).as_bytes(), 0).unwrap();
}

/// The name that a path below `folder` has on the disk of a mount.
fn name_in(part: &VolumePart, folder: &str, path: &str) -> Option<String> {
    let rest = path.strip_prefix(folder).filter(|rest| rest.starts_with('/'))?;
    Some(part.subpath.as_ref().map_or_else(|| rest.into(), |subpath| format!("/{subpath}{rest}")))
}

impl Vm {
    fn disk(&self, id: &str) -> &DiskConfig {
        self.config.disks.iter().find(|disk| disk.id == id).unwrap()
    }

    fn own_disk(&self) -> &DiskConfig {
        self.disk(self.guest().root.as_ref().unwrap().volume_disk.as_ref().unwrap())
    }

    /// Each mount of a volume, with its disk.
    fn parts(&self) -> Vec<(&DiskConfig, VolumePart)> {
        let mut all = vec![];
        for mount in &self.guest().mounts {
            let mut parts = self.guest().stack.volumes.clone();
            parts.retain(|part| part.of == mount.path);
            if parts.is_empty() {
                parts.push(VolumePart { path: mount.path.clone(), ..VolumePart::default() });
            }
            all.extend(parts.into_iter().map(|part| (self.disk(&mount.disk), part)));
        }
        all
    }

    /// The disk that has this path, and the path on it.
    pub(super) fn locate(&self, path: &str) -> (&DiskConfig, String) {
        let mut parts = self.parts();
        parts.sort_by_key(|(_, part)| part.path.len());
        let mounted =
            parts.iter().rev().find_map(|(disk, part)| Some((*disk, name_in(part, &part.path, path)?)));
        mounted.unwrap_or_else(|| (self.own_disk(), path.into()))
    }

    /// Carries out `fill_from`, which replaces no word.
    pub(super) fn fill_mounts(&self) {
        for (disk, part) in self.parts() {
            let Some(from) = &part.fill_from else { continue };
            let (old, file) = (load(&self.file(&self.own_disk().backing)), self.file(&disk.backing));
            let old = old.into_iter().filter_map(|(path, word)| Some((name_in(&part, from, &path)?, word)));
            self.store_on(disk, &old.chain(load(&file)).collect());
        }
    }

    fn store_on(&self, disk: &DiskConfig, words: &Words) {
        self.write(disk, text_of(words).as_bytes(), 0).unwrap();
    }

    fn version(&self) -> Option<String> {
        let image = self.file(&self.disk(&self.guest().root.as_ref()?.image_disk).backing);
        let mut bytes = vec![0; 64 << 10];
        let length = image.read_at(&mut bytes, 0).unwrap();
        Some(String::from_utf8_lossy(&bytes[..length]).split_once(VERSION_MARK)?.1.lines().next()?.into())
    }

    pub(super) fn get(&self, path: &str) -> Option<String> {
        if path == "/version" {
            return self.version();
        }
        let (disk, name) = self.locate(path);
        self.cache
            .lock()
            .unwrap()
            .get(path)
            .cloned()
            .or_else(|| load(&self.file(&disk.backing)).remove(&name))
    }

    pub(super) fn put(&self, path: &str, word: &str) -> Result<(), &'static str> {
        if self.locate(path).0.read_only {
            return Err("read-only file system");
        }
        self.cache.lock().unwrap().insert(path.into(), word.into());
        Ok(())
    }

    pub(super) fn flush(&self) {
        let mut cache = self.cache.lock().unwrap();
        while let Some((path, word)) = cache.pop_first() {
            let (disk, name) = self.locate(&path);
            let mut words = load(&self.file(&disk.backing));
            words.insert(name, word);
            self.store_on(disk, &words);
        }
    }
}
