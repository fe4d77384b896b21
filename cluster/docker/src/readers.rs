//! Counts the streams that read a container's output. Its automatic removal waits for them, because the
//! output goes with the VM.

use std::collections::BTreeMap;

use blixard_api::VmId;
use tokio::sync::watch;

#[derive(Default)]
pub struct Readers(watch::Sender<BTreeMap<VmId, usize>>);

/// Counts until it is dropped.
pub struct Reader(watch::Sender<BTreeMap<VmId, usize>>, VmId);

impl Readers {
    pub fn enter(&self, vm: VmId) -> Reader {
        self.0.send_modify(|all| *all.entry(vm).or_default() += 1);
        Reader(self.0.clone(), vm)
    }

    pub async fn until_none(&self, vm: VmId) {
        self.0.subscribe().wait_for(|all| !all.contains_key(&vm)).await.ok();
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.send_modify(|all| {
            if let Some(count) = all.remove(&self.1).filter(|count| *count > 1) {
                all.insert(self.1, count - 1);
            }
        });
    }
}
