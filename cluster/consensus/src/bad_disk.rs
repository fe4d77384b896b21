//! A disk for tests of what a member does when its writes fail or hang.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redb::BackendError;

use super::{log_store, storage};

/// A disk in memory that fails or hangs on request.
#[derive(Debug, Clone, Default)]
pub struct BadDisk {
    memory: Arc<redb::backends::InMemoryBackend>,
    /// Writes fail.
    pub broken: Arc<AtomicBool>,
    /// Writes wait.
    pub hangs: Arc<AtomicBool>,
    /// A write has had to wait.
    pub has_hung: Arc<AtomicBool>,
}

impl BadDisk {
    fn check(&self) -> io::Result<()> {
        while self.hangs.load(Ordering::SeqCst) {
            self.has_hung.store(true, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(1));
        }
        match self.broken.load(Ordering::SeqCst) {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }
}

impl storage::Storage for BadDisk {
    fn open(&self, _: &str, cache_bytes: usize) -> Result<redb::Database, redb::DatabaseError> {
        storage::open_database(self.clone(), cache_bytes)
    }

    fn journal(&self) -> io::Result<(Box<dyn redb::StorageBackend>, usize)> {
        let memory = Arc::default();
        Ok((Box::new(Self { memory, ..self.clone() }), 1 << 16))
    }

    fn run(&self, writer: log_store::Writer) -> io::Result<()> {
        std::thread::spawn(move || writer.run());
        Ok(())
    }
}

impl redb::StorageBackend for BadDisk {
    fn len(&self) -> Result<u64, BackendError> {
        self.memory.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.memory.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.check()?;
        self.memory.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.check()?;
        self.memory.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.check()?;
        self.memory.write(offset, data)
    }
}
