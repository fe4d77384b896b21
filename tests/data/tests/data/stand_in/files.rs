//! The guest's files: one word for each path, in a cache or at the beginning of a disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

use blixard_vmm_api::config::DiskConfig;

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

pub fn store(file: &File, words: &Words) {
    let text = format!("{:ROOM$}", serde_json::to_string(words).unwrap());
    assert_eq!(text.len(), ROOM, "too many words");
    file.write_all_at(text.as_bytes(), 0).unwrap();
}

impl Vm {
    fn disk(&self, id: &str) -> &DiskConfig {
        self.config.disks.iter().find(|disk| disk.id == id).unwrap()
    }

    /// The disk that has this path, and the path on it.
    fn locate<'a>(&self, path: &'a str) -> (&DiskConfig, &'a str) {
        let mounted = self.guest().mounts.iter().find_map(|mount| {
            Some((
                self.disk(&mount.disk),
                path.strip_prefix(&mount.path).filter(|rest| rest.starts_with('/'))?,
            ))
        });
        mounted
            .unwrap_or((self.disk(self.guest().root.as_ref().unwrap().volume_disk.as_ref().unwrap()), path))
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
        self.cache.lock().unwrap().get(path).cloned().or_else(|| load(&self.file(&disk.backing)).remove(name))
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
            let file = self.file(&disk.backing);
            let mut words = load(&file);
            words.insert(name.into(), word);
            store(&file, &words);
            self.written.lock().unwrap().insert(disk.id.clone());
        }
    }
}
