//! Delivers message-signalled interrupts through the kernel, with one eventfd and one route per busy vector
//! (`KVM_IRQFD`, `KVM_SET_GSI_ROUTING`).
//!
//! Each change of the routing table waits for all its readers in the kernel, which can take milliseconds. So
//! a vector gets its route only when it has been raised often, or when the kernel (vhost) is to raise it.
//! Until then, each interrupt takes a `KVM_SIGNAL_MSI`. Afterwards it is one write to an eventfd.

use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use kvm_bindings::{
    KVM_IRQ_ROUTING_MSI, KvmIrqRouting, kvm_irq_routing_entry, kvm_irq_routing_entry__bindgen_ty_1,
    kvm_irq_routing_msi, kvm_irq_routing_msi__bindgen_ty_1,
};
use kvm_ioctls::VmFd;
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

use crate::devices::ioapic::Signal;
use crate::layout::IOAPIC_PINS;

/// Maximum number of vectors with a route; all functions together have fewer.
const ROUTES_MAX: usize = 1024;

/// The kernel's routing table, as we last set it.
pub struct Routes {
    target: Target,
    table: Mutex<Vec<Route>>,
}

/// Number of an interrupt, and address and data of its message.
type Route = (u32, u64, u32);

enum Target {
    Kvm(Arc<VmFd>),
    Direct(Arc<dyn Signal>),
    #[cfg(any(test, feature = "guest-driver"))]
    Test(Mutex<Vec<(u64, u32)>>),
}

/// A vector with a route.
pub struct Vector {
    event: Option<EventFd>,
    index: usize,
    number: u32,
    address: u64,
    data: u32,
    /// Whether the kernel raises the interrupt when the event is written.
    connected: bool,
}

impl Routes {
    /// An empty table.
    pub fn new(vm: Arc<VmFd>) -> Self {
        Self { target: Target::Kvm(vm), table: Mutex::default() }
    }

    /// A table that stays empty: each interrupt is a call of `signal`.
    pub fn direct(signal: Arc<dyn Signal>) -> Self {
        Self { target: Target::Direct(signal), table: Mutex::default() }
    }

    /// A table that only records the interrupts that were sent.
    #[cfg(any(test, feature = "guest-driver"))]
    pub fn for_test() -> Self {
        Self { target: Target::Test(Mutex::default()), table: Mutex::default() }
    }

    /// The interrupts that were sent, in tests.
    #[cfg(any(test, feature = "guest-driver"))]
    pub fn sent(&self) -> Vec<(u64, u32)> {
        match &self.target {
            Target::Kvm(_) | Target::Direct(_) => vec![],
            Target::Test(sent) => ignore_poison(sent.lock()).clone(),
        }
    }

    /// Sends an interrupt and creates a route for the next ones. Without a route (no descriptor left), each
    /// interrupt takes a call to KVM.
    pub fn send_and_route(&self, address: u64, data: u32) -> Option<Vector> {
        let vector = self.add(None, address, data);
        match &vector {
            Some(vector) => vector.trigger(self),
            None => self.send_directly(address, data),
        }
        vector
    }

    /// Creates a route without sending anything. `None` if no descriptor or place is left.
    pub fn reserve(&self, address: u64, data: u32) -> Option<Vector> {
        self.add(None, address, data)
    }

    /// Creates the route of a level-triggered pin of the I/O APIC, which is masked. KVM reports the end of an
    /// interrupt only for routes with the number of a pin.
    pub fn reserve_pin(&self, pin: u8) -> Option<Vector> {
        let mut vector = self.add(Some(pin), 0, 0)?;
        vector.connect(self, 0, 0, false);
        Some(vector)
    }

    /// Sends an interrupt without a route.
    pub fn send_directly(&self, address: u64, data: u32) {
        match &self.target {
            Target::Kvm(vm) => vm.signal(address, data),
            Target::Direct(target) => target.signal(address, data),
            #[cfg(any(test, feature = "guest-driver"))]
            Target::Test(sent) => ignore_poison(sent.lock()).push((address, data)),
        }
    }

    fn add(&self, pin: Option<u8>, address: u64, data: u32) -> Option<Vector> {
        let mut table = ignore_poison(self.table.lock());
        let index = table.len();
        if index >= ROUTES_MAX {
            return None;
        }
        let number = pin.map_or_else(|| number(index), u32::from);
        let event = match &self.target {
            Target::Kvm(vm) => {
                let event = EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC).ok()?;
                table.push((number, address, data));
                let made = set(vm, &table).and_then(|()| vm.register_irqfd(&event, number).ok());
                if made.is_none() {
                    table.pop();
                    return None;
                }
                Some(event)
            }
            Target::Direct(_) => return None,
            #[cfg(any(test, feature = "guest-driver"))]
            Target::Test(_) => {
                table.push((number, address, data));
                None
            }
        };
        Some(Vector { event, index, number, address, data, connected: true })
    }

    fn change(&self, index: usize, address: u64, data: u32) -> Option<()> {
        let mut table = ignore_poison(self.table.lock());
        let route = table.get_mut(index)?;
        *route = (route.0, address, data);
        match &self.target {
            Target::Kvm(vm) => set(vm, &table),
            Target::Direct(_) => None,
            #[cfg(any(test, feature = "guest-driver"))]
            Target::Test(_) => Some(()),
        }
    }
}

impl Vector {
    /// Sends an interrupt; the guest may have given the vector another address or data since the last one.
    pub fn send(&mut self, routes: &Routes, address: u64, data: u32) {
        if (self.address, self.data) != (address, data) {
            if routes.change(self.index, address, data).is_none() {
                return routes.send_directly(address, data);
            }
            (self.address, self.data) = (address, data);
        }
        self.trigger(routes);
    }

    /// The eventfd, for the kernel to write to.
    pub fn fd(&self) -> Option<RawFd> {
        self.event.as_ref().map(AsRawFd::as_raw_fd)
    }

    /// Applies the guest's changes to a vector whose eventfd the kernel writes. While the vector is not
    /// `open`, the eventfd only counts. When it is open again, the kernel raises one interrupt for everything
    /// that was counted.
    pub fn connect(&mut self, routes: &Routes, address: u64, data: u32, open: bool) {
        let (Some(event), Target::Kvm(vm)) = (&self.event, &routes.target) else { return };
        if !open {
            if self.connected && vm.unregister_irqfd(event, self.number).is_ok() {
                self.connected = false;
            }
            return;
        }
        // If this fails, the old route stays: interrupts go where the guest had them before.
        if (self.address, self.data) != (address, data) && routes.change(self.index, address, data).is_some()
        {
            (self.address, self.data) = (address, data);
        }
        if !self.connected && vm.register_irqfd(event, self.number).is_ok() {
            self.connected = true;
        }
    }

    fn trigger(&self, routes: &Routes) {
        match &self.event {
            // Writing fails only at the largest count, and then an interrupt is on its way anyway.
            Some(event) if self.connected => drop(event.write(1)),
            _ => routes.send_directly(self.address, self.data),
        }
    }
}

/// Number of the interrupt with route `index`: those of the I/O APIC come first.
fn number(index: usize) -> u32 {
    u32::from(IOAPIC_PINS) + u32::try_from(index).unwrap_or(0)
}

fn set(vm: &VmFd, table: &[Route]) -> Option<()> {
    let entries: Vec<_> = table
        .iter()
        .map(|(number, address, data)| {
            let part = |shift: u32| u32::try_from(address >> shift & 0xFFFF_FFFF).unwrap_or(0);
            let msi = kvm_irq_routing_msi {
                address_lo: part(0),
                address_hi: part(32),
                data: *data,
                __bindgen_anon_1: kvm_irq_routing_msi__bindgen_ty_1 { pad: 0 },
            };
            kvm_irq_routing_entry {
                gsi: *number,
                type_: KVM_IRQ_ROUTING_MSI,
                u: kvm_irq_routing_entry__bindgen_ty_1 { msi },
                ..Default::default()
            }
        })
        .collect();
    let routing = KvmIrqRouting::from_entries(&entries).ok()?;
    vm.set_gsi_routing(&routing).ok()
}
