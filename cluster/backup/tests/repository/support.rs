//! Disks, repositories and restic.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use blixard_backup::{BackupId, Disk, Error, NewBackup, Progress, Repository, Store};
use tempfile::TempDir;

pub const KEY: &str = "k3jq-8vxm-2hfd-w7tp-b5nc-r9ys-e4ga";
pub const MIB: u64 = 1 << 20;

pub fn random(bytes: u64) -> Vec<u8> {
    let mut data = Vec::new();
    File::open("/dev/urandom").unwrap().take(bytes).read_to_end(&mut data).unwrap();
    data
}

/// A sparse file with random data at each pair of offset and length.
pub fn disk(bytes: u64, data: &[(u64, u64)]) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(bytes).unwrap();
    data.iter().for_each(|(offset, length)| file.write_all_at(&random(*length), *offset).unwrap());
    file
}

pub fn part(file: &File, offset: u64, bytes: u64) -> Vec<u8> {
    let mut data = vec![0; usize::try_from(bytes).unwrap()];
    file.read_exact_at(&mut data, offset).unwrap();
    data
}

pub fn content(file: &File) -> Vec<u8> {
    part(file, 0, file.metadata().unwrap().len())
}

/// A backup of one disk, `data`. All have the same time, as after a clock was set back.
pub fn backup_of(file: &File) -> NewBackup {
    NewBackup {
        time: SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000),
        subject: "vm/db".into(),
        tags: BTreeSet::new(),
        description: b"{}".to_vec(),
        disks: vec![Disk {
            name: "data".into(),
            file: file.try_clone().unwrap(),
            changed: None,
            modified: None,
        }],
        base: None,
    }
}

pub fn changes_of(file: &File, base: BackupId, segments: &[u64]) -> NewBackup {
    let mut backup = NewBackup { base: Some(base), ..backup_of(file) };
    backup.disks[0].changed = Some(segments.iter().copied().collect());
    backup
}

pub fn save(repository: &Repository, backup: NewBackup) -> Result<BackupId, Error> {
    repository.save(backup, &Progress::default()).map(|saved| saved.id)
}

pub fn restore(repository: &Repository, id: BackupId) -> Result<File, Error> {
    // Old content must not show through the holes.
    let file = disk(9 * MIB, &[(0, 9 * MIB)]);
    rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::APPEND).unwrap();
    repository.restore(id, "data", &file, &Progress::default()).map(|()| file)
}

#[track_caller]
pub fn assert_restores(repository: &Repository, id: BackupId, expected: &[u8]) {
    assert!(content(&restore(repository, id).unwrap()) == expected, "the restored disk differs");
}

pub fn ids(repository: &Repository) -> BTreeSet<BackupId> {
    repository.list().unwrap().into_iter().map(|backup| backup.id).collect()
}

/// A repository in a temporary folder.
pub struct Folder {
    pub repository: Repository,
    pub store: Store,
    _folder: TempDir,
}

impl Folder {
    pub fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::folder(folder.path()).unwrap().below("projects/shop").unwrap();
        Self { repository: Repository::create(&store, KEY).unwrap(), store, _folder: folder }
    }

    pub fn path(&self) -> PathBuf {
        self.store.address().into()
    }

    /// The files below one of its folders, the largest first.
    pub fn files(&self, folder: &str) -> Vec<PathBuf> {
        let mut files = files_below(&self.path().join(folder));
        files.sort_by_key(|file| std::cmp::Reverse(file.metadata().unwrap().len()));
        files
    }
}

pub fn files_below(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return Vec::from_iter(path.is_file().then(|| path.into())) };
    entries.flat_map(|entry| files_below(&entry.unwrap().path())).collect()
}

/// A shell in which restic uses this repository.
pub fn shell(store: &Store, script: &str) -> Command {
    let mut command = Command::new("bash");
    let script = format!("restic() {{ command restic --no-cache \"$@\"; }}\n{script}");
    command.args(["-eo", "pipefail", "-c", &script]);
    command.envs([("RESTIC_REPOSITORY", store.address().as_str()), ("RESTIC_PASSWORD", KEY)]);
    command.envs([
        ("AWS_ACCESS_KEY_ID", crate::server::ACCESS),
        ("AWS_SECRET_ACCESS_KEY", crate::server::SECRET),
    ]);
    command
}

/// Returns the output of the command, as an error if it fails.
pub fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

#[track_caller]
pub fn assert_restic_accepts(store: &Store) {
    run(&mut shell(store, "restic check --read-data")).unwrap();
}

#[track_caller]
pub fn assert_fails<T>(result: Result<T, Error>, words: &[&str]) {
    let text = result.err().expect("it has succeeded").to_string();
    assert!(words.iter().all(|word| text.contains(word)) && !text.contains('\n'), "{text}");
}
