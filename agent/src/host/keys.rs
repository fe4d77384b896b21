//! The keys for the saved memory of VMs with secrets. The node sends those that the report asks for. They are
//! only in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_agent_api::MemoryKey;
use blixard_agent_api::memory_key::CURRENT;
use blixard_vmm_api::VmId;

use super::{Core, Host};

/// How long a suspension waits for the node to name the current key.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

/// The keys that the agent has, and those that it waits for.
#[derive(Debug, Default)]
pub(super) struct Keys {
    /// By name, and the current one also under [`CURRENT`].
    known: BTreeMap<String, MemoryKey>,
    wanted: BTreeMap<VmId, String>,
}

impl Core {
    /// The key with this name, if the node has sent it.
    pub(crate) fn key(&self, name: &str) -> Option<&MemoryKey> {
        self.keys.known.get(name)
    }

    /// Asks for the key of a VM's saved memory if the agent lacks it, and then returns its name. The agent
    /// asks before the VM must wake, because the node may be away by then.
    pub(super) fn lacked_key(&mut self, vm: VmId, host: &Host) -> Option<String> {
        let name = self.saved(vm).and_then(|memory| memory.streamed.as_ref()?.key.clone());
        let name = name.filter(|name| self.key(name).is_none());
        if self.keys.wanted.get(&vm).is_none_or(|wanted| wanted != CURRENT) {
            self.set_wanted(vm, name.clone(), host);
        }
        name
    }

    fn set_wanted(&mut self, vm: VmId, name: Option<String>, host: &Host) {
        let before = match name.clone() {
            Some(name) => self.keys.wanted.insert(vm, name),
            None => self.keys.wanted.remove(&vm),
        };
        if before != name {
            self.count_change();
            host.notify_report();
        }
    }

    pub(super) fn wanted_keys(&self) -> BTreeSet<String> {
        self.keys.wanted.values().cloned().collect()
    }
}

impl Host {
    /// The key with which to encrypt the memory of a VM. If the node does not answer, it is the one that the
    /// node has named last.
    pub(crate) fn current_key(&self, vm: VmId) -> Option<MemoryKey> {
        self.core().set_wanted(vm, Some(CURRENT.into()), self);
        self.wait_for(Instant::now() + ANSWER_TIME_MAX, |core| !core.keys.wanted.contains_key(&vm));
        let mut core = self.core();
        core.set_wanted(vm, None, self);
        core.key(CURRENT).cloned()
    }

    /// Takes a key from the node, and has the VMs checked that wait for it.
    pub(crate) fn put_key(&self, wanted: &str, key: MemoryKey) {
        let mut core = self.core();
        let waiting = core.keys.wanted.iter().filter(|(_, name)| *name == wanted);
        for vm in waiting.map(|(vm, _)| *vm).collect::<Vec<_>>() {
            core.keys.known.extend([wanted, &key.name].map(|name| (name.to_owned(), key.clone())));
            core.set_wanted(vm, None, self);
            core.dirty.insert(vm);
            tracing::info!(%vm, key = key.name, "got the key of its memory");
        }
        self.wake.notify_one();
    }
}
