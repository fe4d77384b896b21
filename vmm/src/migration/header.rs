//! The header of a stream: the state of the VM when the migration begins, and what its drivers need. With it
//! a receiver refuses a VM before any memory is sent.

use blixard_vmm_api::VmId;

use crate::snapshot::codec::{Invalid, Reader, Writer};
use crate::snapshot::file::{FileError, State, StateWriter};
use crate::virtio::block::Block;
use crate::worker::Slot;

/// The section with the identity of the move.
const MOVE: &str = "move";
/// The section with what the driver of each device relies on.
const NEEDS: &str = "devices";

/// Makes the header from the `state` of a paused VM.
pub fn write(mut state: StateWriter, id: VmId, slots: &mut [Slot]) -> Vec<u8> {
    let (mut identity, mut needs) = (Writer::new(), Writer::new());
    identity.bytes(id.to_string().as_bytes());
    for slot in slots {
        slot.transport.save_needs(&mut needs);
        if let Some(disk) = slot.device.as_kind::<Block>() {
            needs.u32(disk.block_size());
            needs.u64(disk.size());
        }
    }
    state.add(MOVE, identity);
    state.add(NEEDS, needs);
    state.into_bytes()
}

/// Whether the header belongs to the move `id`.
///
/// # Errors
/// It names no move.
pub fn is_of(header: &mut State, id: VmId) -> Result<bool, FileError> {
    header.take(MOVE, |from| Ok(from.bytes("id", 64)? == id.to_string().as_bytes()))
}

/// Checks that the guest's drivers can use these devices, which must be in the order of the sender.
///
/// # Errors
/// A device lacks something.
pub fn check_devices(header: &mut State, slots: &mut [Slot]) -> Result<(), FileError> {
    header.take(NEEDS, |from| {
        slots.iter_mut().try_for_each(|slot| {
            check_device(from, slot).map_err(|error| Invalid::Mismatch(format!("{}: {error}", slot.name)))
        })
    })
}

fn check_device(from: &mut Reader<'_>, slot: &mut Slot) -> Result<(), Invalid> {
    slot.transport.check_needs(from)?;
    let Some(disk) = slot.device.as_kind::<Block>() else { return Ok(()) };
    disk.keep_block_size(from.u32("block size")?)?;
    let (size, here) = (from.u64("size")?, disk.size());
    if here < size {
        return Err(Invalid::Mismatch(format!("its backing has {here} bytes, but the guest uses {size}")));
    }
    Ok(())
}
