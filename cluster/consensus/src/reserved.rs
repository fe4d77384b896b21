//! A file of the log or the state that gets room from the node's reserve when its disk is full.

use std::ops::Bound;
use std::path::{Path, PathBuf};

use blixard_agent_api::reserve;
use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

/// The file, and the folder with the reserve.
#[derive(Debug)]
pub(super) struct Reserved {
    file: FileBackend,
    folder: PathBuf,
}

impl Reserved {
    /// Opens the file with this name in the folder of a member, or creates it. The reserve is in
    /// the folder above.
    pub fn open(member: &Path, name: &str) -> std::io::Result<Self> {
        let mut options = std::fs::OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(member.join(name))?;
        let folder = member.parent().unwrap_or(member).to_owned();
        Ok(Self { file: FileBackend::new(file), folder })
    }
}

impl StorageBackend for Reserved {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        // redb shortens its file and extends it again. Guests must not get the room in between.
        let freed = self.file.len()?.saturating_sub(length);
        let is_owed = freed > 0 && reserve::is_disk_full(&self.folder);
        reserve::write(&self.folder, || Ok(self.file.set_len(length)?))?;
        if is_owed {
            reserve::take_back(&self.folder, freed);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(reserve::write(&self.folder, || Ok(self.file.write(offset, data)?))?)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::process::Command;

    use tempfile::TempDir;

    use crate::Consensus;
    use crate::state::Command::DeleteVm;
    use crate::state::testing::{create, id};
    use crate::tests::{begin, open, proposal};

    /// A file system of 128 MiB.
    struct SmallDisk(TempDir);

    impl SmallDisk {
        /// `None` where file systems cannot be mounted.
        fn mount() -> Option<Self> {
            let folder = TempDir::new().unwrap();
            let mut mount = Command::new("mount");
            let mounted =
                mount.args(["-t", "tmpfs", "-o", "size=128m", "tmpfs"]).arg(folder.path()).output().ok()?;
            mounted.status.success().then_some(Self(folder))
        }

        /// Writes until nothing is free, as guests can.
        fn fill(&self) {
            let mut disk =
                fs::File::options().create(true).append(true).open(self.0.path().join("disk")).unwrap();
            while disk.write_all(&[1; 4096]).is_ok() {}
        }
    }

    impl Drop for SmallDisk {
        fn drop(&mut self) {
            Command::new("umount").arg("--lazy").arg(self.0.path()).status().unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn on_a_full_disk_vms_can_be_removed_and_the_member_can_restart() {
        let Some(disk) = SmallDisk::mount() else {
            blixard_needs::missing("root");
            return;
        };
        // A reserve that an earlier process has kept.
        let reserve = disk.0.path().join("blixard.reserve");
        fs::write(&reserve, vec![0; 96 << 20]).unwrap();
        let raft = disk.0.path().join("raft");
        fs::create_dir(&raft).unwrap();
        let consensus = open(&raft).await;
        begin(&consensus).await;
        disk.fill();
        for number in 1..=300 {
            let made = consensus.propose(proposal(create(number, &format!("vm{number}")))).await;
            made.unwrap().1.unwrap();
            disk.fill();
        }
        consensus.shutdown().await;
        assert!(reserve.metadata().unwrap().len() < 96 << 20, "there was room");
        for number in 1..=2 {
            disk.fill();
            let consensus = open(&raft).await;
            let vm = |consensus: &Consensus| consensus.replica().state().vm(id(number)).cloned();
            let before = vm(&consensus);
            let remove = DeleteVm { id: id(number), force: true, if_generation: None };
            consensus.propose(proposal(remove)).await.unwrap().1.unwrap();
            let removed = vm(&consensus);
            assert_ne!(removed, before);
            disk.fill();
            consensus.shutdown().await;
            let consensus = open(&raft).await;
            assert_eq!(vm(&consensus), removed);
            consensus.shutdown().await;
        }
        let left = reserve.metadata().unwrap().len();
        assert!(left > 80 << 20, "{left} bytes are left");
    }
}
