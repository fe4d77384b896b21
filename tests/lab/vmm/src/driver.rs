//! Operates the PCI registers of one of the VMM's devices, as a guest's driver would (virtio 1.3 section
//! 4.1).

use std::sync::Arc;

use blixard_vmm::DeviceKind;
use blixard_vmm::emulated::Function;

// PCI configuration space. MSI-X is the first capability.
const DEVICE_ID: u16 = 2;
const FIRST_DEVICE_ID: u16 = 0x1040;
const CAPABILITIES: u16 = 0x34;
const MSIX_ENABLE: u16 = 1 << 15;
// The BAR, as in vmm/src/virtio/transport.
const DEVICE_FEATURE_SELECT: u64 = 0x00;
const DEVICE_FEATURE: u64 = 0x04;
const DRIVER_FEATURE_SELECT: u64 = 0x08;
const DRIVER_FEATURE: u64 = 0x0C;
const CONFIG_MSIX_VECTOR: u64 = 0x10;
const DEVICE_STATUS: u64 = 0x14;
const QUEUE_SELECT: u64 = 0x16;
const QUEUE_SIZE: u64 = 0x18;
const QUEUE_MSIX_VECTOR: u64 = 0x1A;
const QUEUE_ENABLE: u64 = 0x1C;
const QUEUE_ADDRESSES: [u64; 3] = [0x20, 0x28, 0x30];
const CONFIG: u64 = 0x2000;
const NOTIFY: u64 = 0x3000;
const MSIX_TABLE: u64 = 0x4000;

/// ACKNOWLEDGE, DRIVER, DRIVER_OK and FEATURES_OK.
const STATUS_READY: u8 = 15;
/// The feature bits that mean the same for all kinds of device.
const COMMON_FEATURES: u64 = 0xFFFF << 24;
const NET_MAC: u64 = 1 << 5;

/// The guest addresses of a queue's descriptors, available ring and used ring.
pub type Rings = [u64; 3];

/// One device. The data of its interrupt messages is the number of the queue, or the number of all queues
/// for a change of its configuration.
pub struct Driver {
    registers: Arc<dyn Function>,
    /// The address of its interrupt messages.
    pub address: u64,
    pub kind: DeviceKind,
    pub queues: u16,
    /// The size of all queues: QEMU has one setting for them.
    pub queue_size: u16,
    pub features: u64,
}

impl Driver {
    /// Returns `None` for a kind of device that guests in the lab do not get.
    pub fn new(registers: Arc<dyn Function>, address: u64) -> Option<Self> {
        let mut id = [0; 2];
        registers.config_read(DEVICE_ID, &mut id);
        // QEMU forwards only the feature bits of disks. A nic's offloads and its control queue need others.
        let kinds = [
            (DeviceKind::Block, 1, u64::MAX),
            (DeviceKind::Net, 2, COMMON_FEATURES | NET_MAC),
            (DeviceKind::Vsock, 3, COMMON_FEATURES),
            (DeviceKind::FileSystem, 2, COMMON_FEATURES),
            (DeviceKind::Rng, 1, COMMON_FEATURES),
        ];
        let (kind, queues, allowed) =
            kinds.into_iter().find(|(kind, ..)| FIRST_DEVICE_ID + *kind as u16 == u16::from_le_bytes(id))?;
        let mut driver = Self { registers, address, kind, queues, queue_size: u16::MAX, features: 0 };
        for half in 0..2u32 {
            driver.write(DEVICE_FEATURE_SELECT, &half.to_le_bytes());
            let offered = u64::from(u32::from_le_bytes(driver.read(DEVICE_FEATURE))) << (32 * half);
            driver.features |= offered & allowed;
        }
        for queue in 0..queues {
            driver.write(QUEUE_SELECT, &queue.to_le_bytes());
            driver.queue_size = driver.queue_size.min(u16::from_le_bytes(driver.read(QUEUE_SIZE)));
        }
        driver.enable_interrupts();
        Some(driver)
    }

    fn read<const N: usize>(&self, offset: u64) -> [u8; N] {
        let mut bytes = [0; N];
        self.registers.bar_read(offset, &mut bytes);
        bytes
    }

    fn write(&self, offset: u64, bytes: &[u8]) {
        self.registers.bar_write(offset, bytes);
    }

    fn enable_interrupts(&self) {
        for vector in 0..=u64::from(self.queues) {
            self.write(MSIX_TABLE + 16 * vector, &self.address.to_le_bytes());
            self.write(MSIX_TABLE + 16 * vector + 8, &vector.to_le_bytes());
        }
        let mut first = [0; 2];
        self.registers.config_read(CAPABILITIES, &mut first);
        self.registers.config_write(u16::from_le_bytes(first) + 2, &MSIX_ENABLE.to_le_bytes());
    }

    /// The first bytes of the device's configuration.
    pub fn config<const N: usize>(&self) -> [u8; N] {
        self.read(CONFIG)
    }

    /// Whether the device was never started, or its reset is complete.
    pub fn is_idle(&self) -> bool {
        self.read(DEVICE_STATUS) == [0]
    }

    /// The queues with which the device was started.
    pub fn rings(&self) -> Vec<Rings> {
        let rings = |queue: u16| {
            self.write(QUEUE_SELECT, &queue.to_le_bytes());
            QUEUE_ADDRESSES.map(|register| u64::from_le_bytes(self.read(register)))
        };
        (0..self.queues).map(rings).collect()
    }

    /// Starts an idle device with the size and the rings of each queue.
    pub fn start(&self, features: u64, queues: impl Iterator<Item = (u16, Rings)>) {
        for (half, bits) in (0u32..).zip((features & self.features).to_le_bytes().chunks(4)) {
            self.write(DRIVER_FEATURE_SELECT, &half.to_le_bytes());
            self.write(DRIVER_FEATURE, bits);
        }
        self.write(CONFIG_MSIX_VECTOR, &self.queues.to_le_bytes());
        for (queue, (size, rings)) in (0u16..).zip(queues) {
            self.write(QUEUE_SELECT, &queue.to_le_bytes());
            self.write(QUEUE_SIZE, &size.to_le_bytes());
            self.write(QUEUE_MSIX_VECTOR, &queue.to_le_bytes());
            for (register, address) in QUEUE_ADDRESSES.into_iter().zip(rings) {
                self.write(register, &address.to_le_bytes());
            }
            self.write(QUEUE_ENABLE, &1u16.to_le_bytes());
        }
        self.write(DEVICE_STATUS, &[STATUS_READY]);
    }

    /// Begins a reset, which the I/O thread completes.
    pub fn reset(&self) {
        self.write(DEVICE_STATUS, &[0]);
    }

    /// Tells the device that a queue has new buffers.
    pub fn kick(&self, queue: u16) {
        self.write(NOTIFY + 4 * u64::from(queue), &queue.to_le_bytes());
    }
}
