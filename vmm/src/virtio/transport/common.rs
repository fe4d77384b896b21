//! The common configuration structure (virtio 1.3 section 4.1.4.3): with its registers a driver negotiates
//! features, sets up queues, and starts and resets the device.

use super::{F_EVENT_IDX, F_VERSION_1, NO_VECTOR, Phase, State, Transport};
use crate::flight::{self, Subject};
use crate::mailbox::Message;
use crate::virtio::device::GuestMemory;
use crate::virtio::queue::Queue;
use crate::virtio::queue_error::QueueError;

/// Offsets of the registers, with the names of the specification.
mod register {
    pub const DEVICE_FEATURE_SELECT: usize = 0x00;
    pub const DEVICE_FEATURE: usize = 0x04;
    pub const DRIVER_FEATURE_SELECT: usize = 0x08;
    pub const DRIVER_FEATURE: usize = 0x0C;
    pub const CONFIG_MSIX_VECTOR: usize = 0x10;
    pub const NUM_QUEUES: usize = 0x12;
    pub const DEVICE_STATUS: usize = 0x14;
    pub const CONFIG_GENERATION: usize = 0x15;
    pub const QUEUE_SELECT: usize = 0x16;
    pub const QUEUE_SIZE: usize = 0x18;
    pub const QUEUE_MSIX_VECTOR: usize = 0x1A;
    pub const QUEUE_ENABLE: usize = 0x1C;
    pub const QUEUE_NOTIFY_OFF: usize = 0x1E;
    pub const QUEUE_DESC: usize = 0x20;
    pub const QUEUE_DRIVER: usize = 0x28;
    pub const QUEUE_DEVICE: usize = 0x30;
}
/// Bytes of the registers above. Those after them belong to features that are not offered.
pub(super) const LENGTH: usize = 0x38;

pub(super) const STATUS_DRIVER_OK: u8 = 4;
pub(super) const STATUS_FEATURES_OK: u8 = 8;
pub(super) const STATUS_NEEDS_RESET: u8 = 64;
/// What a driver may set: ACKNOWLEDGE, DRIVER, DRIVER_OK, FEATURES_OK, FAILED.
pub(super) const STATUS_WRITABLE: u8 = 1 | 2 | STATUS_DRIVER_OK | STATUS_FEATURES_OK | 128;

/// The registers of one queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueRegisters {
    pub size: u16,
    pub vector: u16,
    pub enabled: bool,
    pub descriptors: u64,
    pub available: u64,
    pub used: u64,
}

impl QueueRegisters {
    pub fn new(size: u16) -> Self {
        Self { size, vector: NO_VECTOR, enabled: false, descriptors: 0, available: 0, used: 0 }
    }

    pub fn build(&self, index: u16, event_idx: bool, memory: &GuestMemory) -> Result<Queue, QueueError> {
        if self.enabled {
            let Self { size, descriptors, available, used, .. } = *self;
            Queue::new(index, size, descriptors, available, used, event_idx, memory)
        } else {
            Ok(Queue::disabled(index))
        }
    }
}

impl Transport {
    pub(super) fn read_common(&self, state: &State) -> [u8; 64] {
        let mut bytes = [0; 64];
        let mut put = |offset: usize, value: &[u8]| {
            bytes.iter_mut().skip(offset).zip(value).for_each(|(to, from)| *to = *from);
        };
        let half = |features: u64, select: u32| match select {
            0 | 1 => u32::try_from(features >> (32 * select) & 0xFFFF_FFFF).unwrap_or(0).to_le_bytes(),
            _ => [0; 4],
        };
        put(register::DEVICE_FEATURE_SELECT, &state.device_feature_select.to_le_bytes());
        put(register::DEVICE_FEATURE, &half(self.features & !self.withheld, state.device_feature_select));
        put(register::DRIVER_FEATURE_SELECT, &state.driver_feature_select.to_le_bytes());
        put(register::DRIVER_FEATURE, &half(state.driver_features, state.driver_feature_select));
        put(register::CONFIG_MSIX_VECTOR, &state.config_vector.to_le_bytes());
        put(register::NUM_QUEUES, &u16::try_from(state.queues.len()).unwrap_or(0).to_le_bytes());
        put(register::DEVICE_STATUS, &[state.status]);
        put(register::CONFIG_GENERATION, &[self.generation(state)]);
        put(register::QUEUE_SELECT, &state.queue_select.to_le_bytes());
        if let Some(queue) = state.queues.get(usize::from(state.queue_select)) {
            put(register::QUEUE_SIZE, &queue.size.to_le_bytes());
            put(register::QUEUE_MSIX_VECTOR, &queue.vector.to_le_bytes());
            put(register::QUEUE_ENABLE, &u16::from(queue.enabled).to_le_bytes());
            put(register::QUEUE_NOTIFY_OFF, &state.queue_select.to_le_bytes());
            put(register::QUEUE_DESC, &queue.descriptors.to_le_bytes());
            put(register::QUEUE_DRIVER, &queue.available.to_le_bytes());
            put(register::QUEUE_DEVICE, &queue.used.to_le_bytes());
        }
        bytes
    }

    /// Changes with the content of the device's configuration.
    pub(super) fn generation(&self, state: &State) -> u8 {
        state.generation.wrapping_add(self.config.changes())
    }

    pub(super) fn write_common(&self, state: &mut State, offset: usize, data: &[u8]) {
        if state.phase == Phase::Resetting {
            return;
        }
        let value = data.iter().rev().fold(0u64, |value, byte| value << 8 | u64::from(*byte));
        let word = u32::try_from(value).unwrap_or(0);
        let short = u16::try_from(value).unwrap_or(0);
        let vectors = state.msix.count();
        let vector = if usize::from(short) < vectors { short } else { NO_VECTOR };
        match (offset, data.len()) {
            (register::DEVICE_FEATURE_SELECT, 4) => state.device_feature_select = word,
            (register::DRIVER_FEATURE_SELECT, 4) => state.driver_feature_select = word,
            (register::DRIVER_FEATURE, 4) => state.set_features(word),
            (register::CONFIG_MSIX_VECTOR, 2) => state.config_vector = vector,
            (register::DEVICE_STATUS, 1) => self.set_status(state, data.first().copied().unwrap_or(0)),
            (register::QUEUE_SELECT, 2) => state.queue_select = short,
            (register::QUEUE_MSIX_VECTOR, 2) => {
                if let Some(queue) = state.queues.get_mut(usize::from(state.queue_select)) {
                    queue.vector = vector;
                }
            }
            (register::QUEUE_SIZE..LENGTH, length) => {
                state.set_queue(offset, length, value, &self.queue_sizes)
            }
            _ => {}
        }
    }

    fn set_status(&self, state: &mut State, value: u8) {
        if value == 0 {
            if state.phase == Phase::Active {
                state.phase = Phase::Resetting;
                self.mailbox.post(Message::Reset(self.index));
            } else {
                self.reset_registers(state);
            }
            return;
        }
        let mut new = value & STATUS_WRITABLE & !state.status;
        let agreed = state.driver_features & !self.features == 0 && state.driver_features & F_VERSION_1 != 0;
        if new & STATUS_FEATURES_OK != 0 && !agreed {
            new &= !STATUS_FEATURES_OK;
        }
        let features_ok = (state.status | new) & STATUS_FEATURES_OK != 0;
        if new & STATUS_DRIVER_OK != 0 && !features_ok {
            new &= !STATUS_DRIVER_OK;
        }
        state.status |= new;
        if new & STATUS_DRIVER_OK != 0 && state.phase == Phase::Idle {
            self.activate(state);
        }
    }

    fn activate(&self, state: &mut State) {
        let event_idx = state.driver_features & F_EVENT_IDX != 0;
        let queues: Result<Vec<Queue>, QueueError> =
            (0..).zip(&state.queues).map(|(n, queue)| queue.build(n, event_idx, &self.memory)).collect();
        match queues {
            Ok(queues) => {
                state.phase = Phase::Active;
                state.ready = Some(queues);
                self.mailbox.post(Message::Activate(self.index));
            }
            Err(_) => {
                flight::note(Subject::device(self.index), "the driver's queues are refused");
                state.failures += 1;
                state.ask_for_reset();
            }
        }
    }

    pub(super) fn reset_registers(&self, state: &mut State) {
        state.status = 0;
        state.isr = 0;
        state.device_feature_select = 0;
        state.driver_feature_select = 0;
        state.driver_features = 0;
        state.config_vector = NO_VECTOR;
        state.queue_select = 0;
        state.early_kicks = 0;
        state.queues = self.queue_sizes.iter().map(|size| QueueRegisters::new(*size)).collect();
    }
}

impl State {
    fn set_features(&mut self, word: u32) {
        // Frozen once the driver has set FEATURES_OK (section 3.1.1).
        if self.status & STATUS_FEATURES_OK == 0 && self.driver_feature_select < 2 {
            let shift = 32 * self.driver_feature_select;
            self.driver_features = self.driver_features & !(0xFFFF_FFFF << shift) | u64::from(word) << shift;
        }
    }

    fn set_queue(&mut self, offset: usize, length: usize, value: u64, sizes: &[u16]) {
        let select = usize::from(self.queue_select);
        let (Some(queue), Some(largest)) = (self.queues.get_mut(select), sizes.get(select)) else { return };
        // Frozen once the queue is enabled, until the next reset.
        if queue.enabled || self.status & STATUS_DRIVER_OK != 0 {
            return;
        }
        let field = match offset & !7 {
            register::QUEUE_DESC => Some(&mut queue.descriptors),
            register::QUEUE_DRIVER => Some(&mut queue.available),
            register::QUEUE_DEVICE => Some(&mut queue.used),
            _ => None,
        };
        match (offset, length, field) {
            (register::QUEUE_SIZE, 2, _) => {
                let size = u16::try_from(value).unwrap_or(0);
                if size.is_power_of_two() && size <= *largest {
                    queue.size = size;
                }
            }
            (register::QUEUE_ENABLE, 2, _) => queue.enabled = value == 1,
            (_, 8, Some(field)) if offset.is_multiple_of(8) => *field = value,
            (_, 4, Some(field)) if offset.is_multiple_of(8) => *field = *field & !0xFFFF_FFFF | value,
            (_, 4, Some(field)) if offset % 8 == 4 => *field = *field & 0xFFFF_FFFF | value << 32,
            _ => {}
        }
    }
}
