//! Tries what backups and restores will do with a target.

use std::time::Duration;
use std::{fs, thread};

use bytes::Bytes;

use crate::cipher::digest;
use crate::lock::SETTLE;
use crate::pack::PACK_BYTES;
use crate::{Error, Store};

/// A server that limits the size of uploads refuses at once. So a slow link need not carry a whole pack.
const PACK_TIME: Duration = Duration::from_secs(4);

/// Hosts try at the same time, and Cloudflare R2 takes one write to a name per second. So each has its own
/// name. It keeps it, so that its next try deletes an upload that was broken off and has still arrived.
fn pack_name() -> String {
    let host = fs::read("/proc/sys/kernel/random/boot_id");
    let host = Bytes::from(host.unwrap_or_else(|_| rand::random::<[u8; 32]>().to_vec()));
    format!("blixard-probe-{}", digest(&host).to_hex().as_str())
}

impl Store {
    /// Writes a file into the new folder `folder`, finds it in the list, reads it, and deletes both.
    pub(crate) fn probe(&self, folder: &str) -> Result<(), Error> {
        let content = Bytes::from(rand::random::<[u8; 32]>().to_vec());
        let name = format!("{folder}/{}", digest(&content).to_hex().as_str());
        let written = self.write(&name, vec![content.clone()]);
        let tried = written.and_then(|()| {
            let read = self.read_back(folder, &name, &content);
            self.delete(&name).and(read)
        });
        self.delete_empty_folder(folder);
        tried?;
        if self.is_folder() {
            return Ok(());
        }
        let (name, pack) = (pack_name(), vec![0; PACK_BYTES as usize + (2 << 20)]);
        self.write_for(&name, pack.into(), PACK_TIME).and_then(|()| self.delete(&name))
    }

    fn read_back(&self, folder: &str, name: &str, content: &Bytes) -> Result<(), Error> {
        let refuse = |operation, cause: &str| {
            Err(Error::Target { operation, place: format!("{}/{name}", self.address()), cause: cause.into() })
        };
        if self.read(name)?.as_ref() != Some(content) || self.read_part(name, 8..24)? != content.slice(8..24)
        {
            return refuse("read", "it is not as it was written");
        }
        thread::sleep(SETTLE);
        if self.list(folder)?.is_empty() {
            return refuse("list", "a new file does not show in time, so locks would not work");
        }
        Ok(())
    }
}
