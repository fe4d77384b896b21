//! The calls of VFIO that open and reset devices (Documentation/driver-api/vfio.rst of Linux).

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::errno::Errno;
use nix::{ioctl_none_bad, ioctl_write_int_bad, ioctl_write_ptr_bad, request_code_none};
use vfio_bindings::bindings::vfio::{VFIO_BASE, VFIO_TYPE, VFIO_TYPE1v2_IOMMU};

use super::Claim;
use super::usable::Bus;

ioctl_write_int_bad!(set_iommu, request_code_none!(VFIO_TYPE, VFIO_BASE + 2));
ioctl_write_ptr_bad!(set_container, request_code_none!(VFIO_TYPE, VFIO_BASE + 4), libc::c_int);
ioctl_write_ptr_bad!(get_device, request_code_none!(VFIO_TYPE, VFIO_BASE + 6), libc::c_char);
ioctl_none_bad!(reset, request_code_none!(VFIO_TYPE, VFIO_BASE + 11));
ioctl_write_ptr_bad!(hot_reset, request_code_none!(VFIO_TYPE, VFIO_BASE + 13), u32);

/// Why a device was not opened.
#[derive(Debug, thiserror::Error)]
pub enum VfioError {
    /// The group with this number is open already.
    #[error("another VM or program has the IOMMU group {0}")]
    Busy(u32),
    /// A call failed.
    #[error("cannot {0}")]
    Call(String, #[source] io::Error),
}

fn failed<E: Into<io::Error>>(operation: impl Into<String>) -> impl FnOnce(E) -> VfioError {
    move |source| VfioError::Call(operation.into(), source.into())
}

fn open(path: &str) -> io::Result<OwnedFd> {
    File::options().read(true).write(true).open(path).map(Into::into)
}

/// Opens a group, which keeps all others from doing so.
pub fn open_group(group: u32) -> Result<OwnedFd, VfioError> {
    let path = format!("/dev/vfio/{group}");
    open(&path).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => VfioError::Busy(group),
        _ => failed(format!("open {path}"))(error),
    })
}

/// Gives the groups an empty address space, and opens and resets these functions of them. Those on one of
/// `buses` are reset together.
pub fn attach(
    groups: BTreeMap<u32, OwnedFd>,
    addresses: &[String],
    buses: &[Bus],
) -> Result<Claim, VfioError> {
    let container = open("/dev/vfio/vfio").map_err(failed("open /dev/vfio/vfio"))?;
    for group in groups.values() {
        // SAFETY: the call reads one descriptor number through the pointer.
        unsafe { set_container(group.as_raw_fd(), &container.as_raw_fd()) }
            .map_err(failed("take an IOMMU group from the host"))?;
    }
    // SAFETY: the argument is a number.
    unsafe { set_iommu(container.as_raw_fd(), VFIO_TYPE1v2_IOMMU.cast_signed()) }.map_err(|errno| {
        let usual_cause = if errno == Errno::EPERM { ", which needs interrupt remapping" } else { "" };
        failed(format!("isolate the devices with the IOMMU{usual_cause}"))(errno)
    })?;
    let functions: Vec<_> =
        addresses.iter().map(|it| open_function(&groups, it)).collect::<Result<_, _>>()?;
    // The kernel also tries a reset when a function is opened or closed, but does not report a failure.
    for (address, function) in addresses.iter().zip(&functions) {
        match buses.iter().find(|bus| bus.functions.contains(address)) {
            Some(bus) if bus.functions.first() == Some(address) => reset_bus(function, bus, &groups)?,
            Some(_) => {}
            // SAFETY: the call has no argument.
            None => _ = unsafe { reset(function.as_raw_fd()) }.map_err(failed(format!("reset {address}")))?,
        }
    }
    Ok(Claim { container, groups: groups.into_values().collect(), functions })
}

/// The kernel takes the groups as proof that all functions are ours. It refuses more groups than functions.
fn reset_bus(function: &OwnedFd, bus: &Bus, groups: &BTreeMap<u32, OwnedFd>) -> Result<(), VfioError> {
    let operation = format!("reset the bus of {}", bus.functions.join("+"));
    let proofs = bus.groups.iter().filter_map(|group| Some(groups.get(group)?.as_raw_fd().cast_unsigned()));
    let proofs: Vec<u32> = proofs.collect();
    let count = u32::try_from(proofs.len()).map_err(io::Error::other).map_err(failed(&operation))?;
    // `struct vfio_pci_hot_reset`: its size in bytes, flags, and the number of descriptors that follow.
    let request = [&[12 + 4 * count, 0, count][..], &proofs].concat();
    // SAFETY: the call reads three words and `count` more through the pointer, and `request` has them.
    unsafe { hot_reset(function.as_raw_fd(), request.as_ptr()) }.map(drop).map_err(failed(operation))
}

fn open_function(groups: &BTreeMap<u32, OwnedFd>, address: &str) -> Result<OwnedFd, VfioError> {
    let name = CString::new(address).map_err(failed(format!("open {address}")))?;
    // SAFETY: the call reads a NUL-terminated string.
    let mut results = groups.values().map(|group| unsafe { get_device(group.as_raw_fd(), name.as_ptr()) });
    // The other groups do not know the name.
    let result = results.find(|result| *result != Err(Errno::ENODEV)).unwrap_or(Err(Errno::ENODEV));
    let number = result.map_err(failed(format!("open {address}")))?;
    // SAFETY: the kernel has just created this descriptor for us, and nothing else uses it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}
