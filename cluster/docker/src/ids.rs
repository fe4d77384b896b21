//! Ids in Docker's form: 64 hexadecimal digits, of which clients show the first 12.

use blixard_api::VmId;
use sha2::{Digest, Sha256};

/// The id for anything that this text identifies.
pub fn digest(text: &str) -> String {
    blixard_util::hex::of(&Sha256::digest(text))
}

/// The id of a container. It begins with a digest, because the ids of VMs share their beginnings. It ends
/// with the VM's id, so that a lookup needs no list.
pub fn of_vm(vm: VmId) -> String {
    let mut id = digest(&vm.to_string());
    id.truncate(32);
    format!("{id}{:032x}", vm.to_u128())
}

/// The reverse of [`of_vm`].
pub fn vm_of(id: &str) -> Option<VmId> {
    let vm = VmId::from_u128(u128::from_str_radix(id.get(32..)?, 16).ok()?);
    (of_vm(vm) == id).then_some(vm)
}

pub fn short(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}

/// Whether an id can begin with this text.
pub fn is_prefix(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}
