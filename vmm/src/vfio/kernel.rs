//! The calls of VFIO and KVM behind a passed-through function (Documentation/driver-api/vfio.rst of Linux).
//!
//! Nothing that is mapped here is ever unmapped or referenced. So the addresses that KVM and the IOMMU get
//! stay valid until the process ends.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use kvm_bindings::{
    KVM_DEV_VFIO_FILE, KVM_DEV_VFIO_FILE_ADD, kvm_create_device, kvm_device_attr,
    kvm_device_type_KVM_DEV_TYPE_VFIO, kvm_userspace_memory_region,
};
use kvm_ioctls::{DeviceFd, VmFd};
use vfio_bindings::bindings::vfio::{
    VFIO_DMA_MAP_FLAG_READ, VFIO_DMA_MAP_FLAG_WRITE, VFIO_IRQ_SET_ACTION_TRIGGER, VFIO_IRQ_SET_ACTION_UNMASK,
    VFIO_IRQ_SET_DATA_EVENTFD, VFIO_IRQ_SET_DATA_NONE, VFIO_PCI_CONFIG_REGION_INDEX, VFIO_PCI_INTX_IRQ_INDEX,
    VFIO_REGION_INFO_FLAG_MMAP, vfio_iommu_type1_dma_map, vfio_region_info,
};
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use super::VfioError;
use crate::layout::{Area, PCI_WINDOW};
use crate::sandbox::filters::{VFIO_DEVICE_GET_REGION_INFO, VFIO_DEVICE_SET_IRQS, VFIO_IOMMU_MAP_DMA};
use crate::virtio::device::GuestMemory;

/// The six BARs, the ROM and configuration space.
pub const REGIONS: usize = 8;

/// Makes an ioctl, and returns its result.
///
/// # Safety
/// `argument` is the structure of that call, with all that its size field promises.
unsafe fn call<T: ?Sized>(fd: &impl AsRawFd, number: u32, argument: &mut T) -> io::Result<u32> {
    let pointer = std::ptr::from_mut(argument).cast::<libc::c_void>();
    // SAFETY: the caller promises that the kernel stays within the argument.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), crate::ioctl::number(number), pointer) };
    u32::try_from(result).map_err(|_| io::Error::last_os_error())
}

fn size_field<T: ?Sized>(argument: &T) -> u32 {
    u32::try_from(size_of_val(argument)).unwrap_or(0)
}

/// The address space for DMA. The groups stay open, which keeps other VMs from them.
pub struct Container {
    _files: (OwnedFd, Vec<OwnedFd>, DeviceFd),
}

impl Container {
    /// Lets the groups reach all guest memory at its guest addresses, and nothing else.
    pub fn new(
        fd: OwnedFd,
        groups: Vec<OwnedFd>,
        vm: &VmFd,
        memory: &GuestMemory,
    ) -> Result<Self, VfioError> {
        // KVM must honour the guest's cache settings if a device can bypass the processor's caches.
        let refused =
            |error: kvm_ioctls::Error| VfioError::Call("tell KVM of the IOMMU groups", error.into());
        let mut wanted = kvm_create_device { type_: kvm_device_type_KVM_DEV_TYPE_VFIO, fd: 0, flags: 0 };
        let link = vm.create_device(&mut wanted).map_err(refused)?;
        for number in groups.iter().map(AsRawFd::as_raw_fd) {
            let (group, attr) = (KVM_DEV_VFIO_FILE, KVM_DEV_VFIO_FILE_ADD.into());
            let addr = (&raw const number).expose_provenance() as u64;
            link.set_device_attr(&kvm_device_attr { group, attr, addr, flags: 0 }).map_err(refused)?;
        }
        for region in memory.iter() {
            let mut map = vfio_iommu_type1_dma_map {
                argsz: 0,
                flags: VFIO_DMA_MAP_FLAG_READ | VFIO_DMA_MAP_FLAG_WRITE,
                vaddr: region.get_mmap().as_ptr().addr() as u64,
                iova: region.start_addr().0,
                size: region.len(),
            };
            map.argsz = size_field(&map);
            // SAFETY: the structure is that of the call. Devices write only guest memory, as the guest does.
            unsafe { call(&fd, VFIO_IOMMU_MAP_DMA, &mut map) }
                .map_err(|error| VfioError::Call("pin the guest's memory for DMA", error))?;
        }
        Ok(Self { _files: (fd, groups, link) })
    }
}

/// A part of a device's descriptor.
#[derive(Debug, Clone, Copy, Default)]
pub struct Region {
    pub offset: u64,
    /// 0 if the device lacks it.
    pub size: u64,
    pub can_map: bool,
}

/// One function of the host.
pub struct Device {
    pub file: File,
    pub regions: [Region; REGIONS],
}

impl Device {
    /// Asks for the regions of a VFIO device.
    pub fn new(fd: OwnedFd) -> Result<Self, VfioError> {
        let mut regions = [Region::default(); REGIONS];
        for (index, region) in (0..).zip(&mut regions) {
            let mut info = vfio_region_info { index, ..Default::default() };
            info.argsz = size_field(&info);
            // SAFETY: the structure is that of the call.
            unsafe { call(&fd, VFIO_DEVICE_GET_REGION_INFO, &mut info) }
                .map_err(|error| VfioError::Call("read the regions of a device", error))?;
            let can_map = info.flags & VFIO_REGION_INFO_FLAG_MMAP != 0;
            *region = Region { offset: info.offset, size: info.size, can_map };
        }
        Ok(Self { file: fd.into(), regions })
    }

    /// The region with this index.
    pub fn region(&self, index: u32) -> Region {
        usize::try_from(index).ok().and_then(|index| self.regions.get(index)).copied().unwrap_or_default()
    }

    fn position(&self, region: u32, offset: u64, length: usize) -> Option<u64> {
        let Region { offset: start, size, .. } = self.region(region);
        Area { start: 0, size }.offset(offset, length)?.checked_add(start)
    }

    /// Reads from a region. What the device does not answer reads as ones, as on a real bus.
    pub fn read(&self, region: u32, offset: u64, data: &mut [u8]) {
        if self
            .position(region, offset, data.len())
            .is_none_or(|at| self.file.read_exact_at(data, at).is_err())
        {
            data.fill(0xFF);
        }
    }

    /// Writes to a region. What the device does not take is lost, as on a real bus.
    pub fn write(&self, region: u32, offset: u64, data: &[u8]) {
        let _lost = self.position(region, offset, data.len()).map(|at| self.file.write_at(data, at));
    }

    /// Four bytes of configuration space.
    pub fn register(&self, at: u16) -> u32 {
        let mut bytes = [0; 4];
        self.read(VFIO_PCI_CONFIG_REGION_INDEX, at.into(), &mut bytes);
        u32::from_le_bytes(bytes)
    }

    /// `struct vfio_irq_set`: size, flags, kind of interrupt, first vector, count, and an eventfd for each.
    fn set_interrupts(&self, flags: u32, kind: u32, (first, count): (u32, u32), events: &[RawFd]) -> bool {
        let mut words = vec![0, flags, kind, first, count];
        words.extend(events.iter().map(|fd| fd.cast_unsigned()));
        let size = size_field(words.as_slice());
        words.iter_mut().take(1).for_each(|field| *field = size);
        // SAFETY: the words are the structure of the call, and its size field is theirs.
        unsafe { call(&self.file, VFIO_DEVICE_SET_IRQS, words.as_mut_slice()) }.is_ok_and(|short| short == 0)
    }

    /// Has vectors from `first` on write to these eventfds; -1 stands for none. The first call for a kind
    /// turns it on, and fixes the number of vectors. Returns false if the host refuses.
    pub fn signal(&self, kind: u32, first: u32, events: &[RawFd]) -> bool {
        let range = (first, u32::try_from(events.len()).unwrap_or(0));
        self.set_interrupts(VFIO_IRQ_SET_DATA_EVENTFD | VFIO_IRQ_SET_ACTION_TRIGGER, kind, range, events)
    }

    /// Turns a kind of interrupts off. Only one can be on.
    pub fn silence(&self, kind: u32) {
        self.set_interrupts(VFIO_IRQ_SET_DATA_NONE | VFIO_IRQ_SET_ACTION_TRIGGER, kind, (0, 0), &[]);
    }

    /// Unmasks INTx, which the kernel masks at each interrupt. A line that is still raised signals again.
    pub fn unmask_line(&self) {
        let flags = VFIO_IRQ_SET_DATA_NONE | VFIO_IRQ_SET_ACTION_UNMASK;
        self.set_interrupts(flags, VFIO_PCI_INTX_IRQ_INDEX, (0, 1), &[]);
    }
}

/// Whole pages of a BAR that the guest reaches without the VMM.
pub struct Mapping {
    slot: u32,
    part: Area,
    host_address: u64,
    /// The address of the BAR, while KVM has this slot.
    shown_at: Option<u64>,
}

/// The memory slots for BARs.
pub struct Slots {
    vm: Arc<VmFd>,
    next: AtomicU32,
    window: Option<Area>,
    _container: Container,
}

impl Slots {
    /// Slots from the number `first` on, in the 32-bit window and in this one.
    pub fn new(vm: Arc<VmFd>, first: u32, window: Option<Area>, container: Container) -> Self {
        Self { vm, next: AtomicU32::new(first), window, _container: container }
    }

    /// Maps a part of a region. `None` if the kernel refuses; accesses then cause exits.
    pub fn map(&self, device: &Device, region: u32, part: Area) -> Option<Mapping> {
        let length = usize::try_from(part.size).ok().filter(|length| *length > 0)?;
        let position =
            device.position(region, part.start, length).filter(|_| device.region(region).can_map)?;
        let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, device.file.as_raw_fd());
        let position = libc::off_t::try_from(position).ok()?;
        // SAFETY: a new mapping at a place of the kernel's choice touches nothing that exists.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), length, access, libc::MAP_SHARED, fd, position) };
        let slot = self.next.fetch_add(1, Ordering::Relaxed);
        (start != libc::MAP_FAILED).then(|| Mapping {
            slot,
            part,
            host_address: start.addr() as u64,
            shown_at: None,
        })
    }

    /// Shows a mapping to the guest for a BAR at `address`, or hides it. It stays hidden outside of the
    /// windows, and where it overlaps another one.
    pub fn show(&self, mapping: &mut Mapping, address: Option<u64>) {
        let Mapping { slot, part, host_address: userspace_addr, .. } = *mapping;
        let set = |bar: u64, memory_size| {
            let guest_phys_addr = bar + part.start;
            let region =
                kvm_userspace_memory_region { slot, flags: 0, guest_phys_addr, memory_size, userspace_addr };
            // SAFETY: the range is a mapping of the device that stays, and the slot is none of guest memory.
            unsafe { self.vm.set_user_memory_region(region) }.is_ok()
        };
        let length = usize::try_from(part.end()).unwrap_or(usize::MAX);
        let mut windows = self.window.into_iter().chain([PCI_WINDOW]);
        let address =
            address.filter(|address| windows.any(|window| window.offset(*address, length).is_some()));
        if mapping.shown_at != address && mapping.shown_at.is_none_or(|old| set(old, 0)) {
            mapping.shown_at = address.filter(|address| set(*address, part.size));
        }
    }
}
