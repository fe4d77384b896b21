//! Holds the guest while blocks of its memory [move into huge pages](crate::memory::promotion).

use std::time::Instant;

use blixard_vmm_api::ExitReason;
use blixard_vmm_api::control::Phase;

use super::{Machine, Processor};
use crate::device_id::DeviceId;
use crate::poll::{DeviceWatch, Poll};
use crate::virtio::block::Block;

impl<P: Processor> Machine<P> {
    /// When the next blocks are moved. A guest that stands still has no use for that.
    pub(super) fn promotes_at(&self) -> Option<Instant> {
        let runs = self.phase == Phase::Running && !self.storage.is_full() && self.exit.is_none();
        self.ram.promotes_at().filter(|_| runs)
    }

    /// Besides this thread, only vCPUs, vhost-net and the requests of disks use guest memory. Waiting for a
    /// request could take any time, so its block is skipped.
    pub(super) fn check_promotion(&mut self, poll: &mut Poll) {
        let Some(begun) = self.promotes_at().and_then(|at| Some(Instant::now()).filter(|now| at <= *now))
        else {
            return;
        };
        let blocks = self.ram.prepare_promotion(&mut |addresses| {
            let mut disks = self.slots.iter_mut().filter_map(|slot| slot.device.as_kind::<Block>());
            disks.any(|disk| disk.uses(addresses))
        });
        if !blocks.is_empty() {
            self.processor.pause();
            self.pause_nics(true, poll);
            if let Err(error) = self.ram.promote(blocks) {
                let detail = format!("cannot move guest memory into a huge page: {error}");
                self.exit = Some(ExitReason::HostProblem { detail });
                return;
            }
            self.pause_nics(false, poll);
            self.processor.resume();
        }
        self.ram.plan_promotion(begun);
    }

    fn pause_nics(&mut self, paused: bool, poll: &mut Poll) {
        for (device, slot) in self.slots.iter_mut().enumerate() {
            if matches!(slot.id, DeviceId::Nic(_)) {
                slot.device.on_pause(paused, &mut DeviceWatch { poll, device });
            }
        }
    }
}
