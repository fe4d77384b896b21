//! What a driver may do with the registers of a device in use.

use blixard_vmm::DeviceKind;
use blixard_vmm::layout::PCI_WINDOW;
use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::stats::Value;

use crate::driver::{Buffer, Device, Queue, RUNS};
use crate::puppet::{Parts, Puppet};
use crate::vm::possible;

/// Starts a VM and the driver of its entropy device.
fn start() -> (Puppet, Queue) {
    let mut parts = Parts::new();
    parts.config.rng = true;
    let guest = parts.start();
    let [queue] = Device::find(&guest, DeviceKind::Rng).start(&guest);
    (guest, queue)
}

fn is_served(guest: &Puppet, queue: &mut Queue) {
    queue.offer(guest, &[Buffer::Writable(queue.device.page(0), 16)]);
    assert_eq!(queue.take(guest), 16);
}

/// Whether the first kicks of a queue exit to the VMM, and later ones do not.
fn is_kicked_in_kernel_once_busy(guest: &Puppet, queue: &mut Queue) -> bool {
    let control = guest.0.control();
    let exits = || {
        let Reply::Metrics(all) = control.ask(&Request::Metrics { from: 0 }) else { panic!("no metrics") };
        match all.samples.into_iter().find(|sample| sample.name == "exits_memory_write").unwrap().value {
            Value::Count(count) => count,
            Value::Histogram(_) => panic!("no counter"),
        }
    };
    // The guest answers only after its earlier writes.
    assert_eq!(queue.device.status(guest), RUNS);
    let before = exits();
    (0..80).for_each(|_| is_served(guest, queue));
    exits() - before == 64
}

#[test]
fn moved_device_registers_respond_only_at_their_new_address() {
    if possible() {
        let (guest, mut queue) = start();
        let before = queue.device;
        assert!(is_kicked_in_kernel_once_busy(&guest, &mut queue));
        queue.device.move_to(&guest, PCI_WINDOW.end() as u32 - 0x8000);
        assert_ne!(before.status(&guest), RUNS);
        assert_eq!(queue.device.status(&guest), RUNS);
        assert!(is_kicked_in_kernel_once_busy(&guest, &mut queue));
        guest.power_off();
    }
}

#[test]
fn a_busy_queue_is_served_again_after_a_reset() {
    if possible() {
        let (guest, mut queue) = start();
        assert!(is_kicked_in_kernel_once_busy(&guest, &mut queue));
        let [mut queue] = queue.device.start(&guest);
        assert!(is_kicked_in_kernel_once_busy(&guest, &mut queue));
        guest.power_off();
    }
}

#[test]
fn a_delayed_interrupt_is_delivered_once_the_guest_accepts_it() {
    if possible() {
        let (guest, mut queue) = start();
        is_served(&guest, &mut queue);
        let before = guest.wait_for_interrupt(queue.interrupt(), 0);
        queue.device.mask(&guest, 1, true);
        is_served(&guest, &mut queue);
        assert_eq!(guest.interrupts(queue.interrupt()), before);
        queue.device.mask(&guest, 1, false);
        assert_eq!(guest.wait_for_interrupt(queue.interrupt(), before), before + 1);
        guest.power_off();
    }
}

#[test]
fn each_interrupt_arrives_once_before_and_after_its_vector_gets_a_route() {
    if possible() {
        let (guest, mut queue) = start();
        for sent in 0..80 {
            // The last one is delayed by the mask.
            queue.device.mask(&guest, 1, sent == 79);
            is_served(&guest, &mut queue);
            queue.device.mask(&guest, 1, false);
            assert_eq!(guest.wait_for_interrupt(queue.interrupt(), sent), sent + 1);
        }
        guest.power_off();
    }
}
