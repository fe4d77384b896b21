//! The registers of a device in a snapshot: saves them, checks them and restores them.
//!
//! The queues themselves are in guest memory. The snapshot has the addresses, the size and the used index of
//! each. A device at rest has given back all chains before that index, so the queue continues there.

use std::sync::atomic::Ordering;

use vm_memory::{Bytes, GuestAddress};

use super::common::{
    QueueRegisters, STATUS_DRIVER_OK, STATUS_FEATURES_OK, STATUS_NEEDS_RESET, STATUS_WRITABLE,
};
use super::{F_EVENT_IDX, F_VERSION_1, ISR_QUEUE, NO_VECTOR, Phase, State, Transport};
use crate::mailbox::Message;
use crate::snapshot::codec::{Invalid, Reader, Writer};
use crate::virtio::device::DeviceKind;
use crate::virtio::queue::Queue;

/// Bytes of device configuration that are compared.
const CONFIG: usize = 256;
/// Where a disk's configuration has the block size (virtio 1.3 section 5.2.4).
const BLOCK_SIZE: usize = 20;
/// A disk can discard (virtio 1.3 section 5.2.3).
const F_DISCARD: u64 = 1 << 13;

impl Transport {
    /// Writes all registers for a snapshot. The device must be at rest, and none of its messages may be
    /// waiting.
    pub fn save(&self, to: &mut Writer) {
        let state = self.state();
        to.u16(self.kind as u16);
        to.raw(state.pci.bytes());
        state.msix.save(to);
        to.bool(state.phase == Phase::Active);
        to.u8(state.status);
        to.u8(state.isr);
        to.u8(self.generation(&state));
        to.u32(state.device_feature_select);
        to.u32(state.driver_feature_select);
        to.u64(state.driver_features);
        to.u16(state.config_vector);
        to.u16(state.queue_select);
        to.u16(u16::try_from(state.queues.len()).unwrap_or(u16::MAX));
        for queue in &state.queues {
            to.u16(queue.size);
            to.u16(queue.vector);
            to.bool(queue.enabled);
            to.u64(queue.descriptors);
            to.u64(queue.available);
            to.u64(queue.used);
            let at = GuestAddress(queue.used.wrapping_add(2));
            let enabled = queue.enabled && state.phase == Phase::Active;
            // Activation checked that an enabled queue lies in guest memory.
            let used = enabled.then(|| self.memory.load::<u16>(at, Ordering::Acquire).ok()).flatten();
            to.u16(u16::from_le(used.unwrap_or(0)));
        }
        let mut config = [0; CONFIG];
        self.config.read(0, &mut config);
        to.raw(&config);
    }

    /// Restores the registers of a snapshot into a device that no driver has touched. If the device was
    /// active, the next turn of the I/O thread activates it, as if its driver had become ready and had kicked
    /// each queue.
    ///
    /// # Errors
    /// The state is invalid or does not fit this device.
    pub fn restore(&self, from: &mut Reader<'_>) -> Result<(), Invalid> {
        let mut state = self.state();
        let kind = from.u16("kind")?;
        if kind != self.kind as u16 {
            return Err(Invalid::Mismatch(format!(
                "virtio device {kind}, but this device is a {:?}",
                self.kind
            )));
        }
        state.pci.restore(&from.array("PCI registers")?)?;
        let mut control = [0; 2];
        state.pci.read(state.msix_capability + 2, &mut control);
        state.msix.restore(from, u16::from_le_bytes(control))?;
        let active = from.bool("active")?;
        self.restore_registers(&mut state, from, active)?;
        let queues = self.restore_queues(&mut state, from)?;
        let mut config = [0; CONFIG];
        self.config.read(0, &mut config);
        let saved = from.raw("configuration", CONFIG)?;
        state.config_differs = saved != config;
        state.saved_block_size =
            Reader::new(saved.get(BLOCK_SIZE..).unwrap_or_default()).u32("block size")?;
        if active {
            state.phase = Phase::Active;
            state.ready = Some(queues);
            state.early_kicks = u64::MAX;
            self.mailbox.post(Message::Activate(self.index));
        }
        self.follow_bar(&mut state);
        Ok(())
    }

    /// For a restored disk: its block size in the snapshot.
    pub fn saved_block_size(&self) -> u32 {
        self.state().saved_block_size
    }

    /// Writes the features and the number of queues, which the driver needs on another host too.
    pub fn save_needs(&self, to: &mut Writer) {
        let state = self.state();
        to.u64(if state.status & STATUS_FEATURES_OK == 0 { 0 } else { state.driver_features });
        to.u16(u16::try_from(state.queues.len()).unwrap_or(u16::MAX));
    }

    /// Compares this device with what [`Self::save_needs`] wrote.
    ///
    /// # Errors
    /// It lacks something.
    pub fn check_needs(&self, from: &mut Reader<'_>) -> Result<(), Invalid> {
        self.check_features(from.u64("driver features")?)?;
        self.check_queues(from.u16("queues")?)
    }

    fn check_features(&self, used: u64) -> Result<(), Invalid> {
        // A disk that cannot discard answers such requests as unsupported, and no data depends on them.
        let optional = if self.kind == DeviceKind::Block { F_DISCARD } else { 0 };
        match used & !(self.features | optional) {
            0 => Ok(()),
            lacks => Err(Invalid::Mismatch(format!(
                "the driver uses features {lacks:#x}, which this device does not offer"
            ))),
        }
    }

    fn check_queues(&self, count: u16) -> Result<(), Invalid> {
        match self.queue_sizes.len() {
            mine if mine == usize::from(count) => Ok(()),
            mine => Err(Invalid::Mismatch(format!("{count} queues, this device has {mine}"))),
        }
    }

    /// Whether this is a disk that cannot discard, although its restored driver expects that.
    pub fn lacks_discard(&self) -> bool {
        self.kind == DeviceKind::Block && self.state().driver_features & !self.features & F_DISCARD != 0
    }

    fn restore_registers(
        &self,
        state: &mut State,
        from: &mut Reader<'_>,
        active: bool,
    ) -> Result<(), Invalid> {
        let refuse = |what, value: u64| Err(Invalid::Value { what, value });
        state.status = from.u8("status")?;
        state.isr = from.u8("ISR")? & 3;
        state.generation = from.u8("generation")?;
        state.device_feature_select = from.u32("device feature select")?;
        state.driver_feature_select = from.u32("driver feature select")?;
        state.driver_features = from.u64("driver features")?;
        state.config_vector = self.restore_vector(state, from.u16("configuration vector")?)?;
        state.queue_select = from.u16("queue select")?;
        if state.status & !(STATUS_WRITABLE | STATUS_NEEDS_RESET) != 0 {
            return refuse("status", state.status.into());
        }
        if state.status & STATUS_FEATURES_OK != 0 {
            self.check_features(state.driver_features)?;
        }
        let ready = STATUS_DRIVER_OK | STATUS_FEATURES_OK;
        if active && (state.status & ready != ready || state.driver_features & F_VERSION_1 == 0) {
            return refuse("status of an active device", state.status.into());
        }
        Ok(())
    }

    fn restore_vector(&self, state: &State, vector: u16) -> Result<u16, Invalid> {
        if vector != NO_VECTOR && usize::from(vector) >= state.msix.count() {
            return Err(Invalid::Value { what: "vector", value: vector.into() });
        }
        Ok(vector)
    }

    fn restore_queues(&self, state: &mut State, from: &mut Reader<'_>) -> Result<Vec<Queue>, Invalid> {
        let count = from.u16("queues")?;
        self.check_queues(count)?;
        let event_idx = state.driver_features & F_EVENT_IDX != 0;
        // A failed device ignores its queues until its driver resets it.
        let failed = state.status & STATUS_NEEDS_RESET != 0;
        let mut queues = Vec::with_capacity(count.into());
        for (index, largest) in (0..).zip(&self.queue_sizes) {
            let size = from.u16("queue size")?;
            if !size.is_power_of_two() || size > *largest {
                return Err(Invalid::Value { what: "queue size", value: size.into() });
            }
            let vector = self.restore_vector(state, from.u16("queue vector")?)?;
            let enabled = from.bool("queue enabled")?;
            let [descriptors, available, used] =
                [from.u64("descriptor table")?, from.u64("available ring")?, from.u64("used ring")?];
            let registers = QueueRegisters { size, vector, enabled, descriptors, available, used };
            let position = from.u16("used index")?;
            let mut queue = if failed {
                Queue::disabled(index)
            } else {
                registers
                    .build(index, event_idx, &self.memory)
                    .map_err(|error| Invalid::Mismatch(format!("queue {index}: {error}")))?
            };
            queue.continue_at(position);
            queues.push(queue);
            if let Some(place) = state.queues.get_mut(usize::from(index)) {
                *place = registers;
            }
        }
        Ok(queues)
    }

    /// Interrupts the driver for each queue after a restore, because an interrupt that was pending at the
    /// snapshot is lost. A driver that finds nothing new just continues. If the device's configuration
    /// differs from the snapshot (another address or size), the driver is notified of that too.
    pub fn wake_driver(&self) {
        let mut state = self.state();
        if state.phase != Phase::Active {
            return;
        }
        let vectors: Vec<u16> =
            state.queues.iter().filter(|queue| queue.enabled).map(|queue| queue.vector).collect();
        for vector in vectors {
            state.interrupt(vector, ISR_QUEUE);
        }
        if std::mem::take(&mut state.config_differs) {
            state.config_interrupt();
        }
    }
}
