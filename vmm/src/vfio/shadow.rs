//! The registers of a function's configuration space that the VMM keeps itself. The kernel filters the rest.

/// Four bytes of configuration space.
struct Register {
    at: u16,
    value: u32,
    /// The bits that come from `value` instead of the device.
    kept: u32,
    writable: u32,
}

/// The registers that are kept.
#[derive(Default)]
pub struct Shadow(Vec<Register>);

/// Splits an offset into that of its register and the number of bits before it there.
fn split(offset: u16) -> (u16, u16) {
    (offset & !3, offset % 4 * 8)
}

impl Shadow {
    /// Keeps a whole register, of which the guest can change the bits `writable`.
    pub fn keep(&mut self, at: u16, value: u32, writable: u32) {
        self.0.push(Register { at, value, kept: u32::MAX, writable });
    }

    /// Makes these bits of a register read as 0.
    pub fn hide(&mut self, at: u16, bits: u32) {
        self.0.push(Register { at, value: 0, kept: bits, writable: 0 });
    }

    /// The value of a register that is kept.
    pub fn get(&self, at: u16) -> u32 {
        self.0.iter().find(|register| register.at == at).map_or(0, |register| register.value)
    }

    /// Replaces the kept bits in `data`, which the device has returned for `offset`.
    pub fn overlay(&self, offset: u16, data: &mut [u8]) {
        let (at, shift) = split(offset);
        if let Some(Register { value, kept, .. }) = self.0.iter().find(|register| register.at == at) {
            let own = (value >> shift).to_le_bytes().into_iter().zip((kept >> shift).to_le_bytes());
            data.iter_mut().zip(own).for_each(|(byte, (value, kept))| *byte = *byte & !kept | value);
        }
    }

    /// Applies a write. Returns whether the device must get it too.
    pub fn write(&mut self, offset: u16, data: &[u8]) -> bool {
        let (at, shift) = split(offset);
        let Some(register) = self.0.iter_mut().find(|register| register.at == at) else { return true };
        let word = |(value, bits): (u32, u32), byte: &u8| (value << 8 | u32::from(*byte), bits << 8 | 0xFF);
        let (value, bits) = data.iter().rev().fold((0, 0), word);
        let changed = bits << shift & register.writable;
        register.value = register.value & !changed | value << shift & changed;
        register.kept != u32::MAX
    }
}
