//! The kernel's device mapper, as far as thin disks need it: devices, their state, and messages to them.
//!
//! Every call is one `ioctl` on `/dev/mapper/control`. It passes a header, followed by targets, a message, or
//! room for the reply (Linux `include/uapi/linux/dm-ioctl.h`). Numbers are in host byte order.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use nix::errno::Errno;

/// Size of a sector in bytes, the unit of device mapper.
pub const SECTOR: u64 = 512;

/// The file through which the kernel takes calls.
const CONTROL: &str = "/dev/mapper/control";
/// Size of `struct dm_ioctl`, the header, in bytes.
const HEADER: usize = 312;
/// Where the name is in the header. It ends with a zero byte, before [`UUID`] at the latest.
const NAME: usize = 48;
const UUID: usize = 176;
/// Size of `struct dm_target_spec` in bytes. The parameters of the target follow it.
const TARGET: usize = 40;
/// Size of `target_type` in that structure.
const KIND: usize = 16;
/// Size of the buffer for a call and its reply, in bytes.
const CALL: usize = 4096;

const SUSPEND: u32 = 1 << 1;
const HAS_TABLE: u32 = 1 << 5;
/// Do not flush to disk only to report exact numbers.
const NO_FLUSH: u32 = 1 << 11;
/// What udev's rules must do with a device (`DM_UDEV_*` of libdevmapper, in the upper half of the cookie):
/// this is a genuine event, and only a name below `/dev/mapper` is wanted. Programs that run as root must not
/// examine what guests wrote.
const UDEV: u32 = 0x4E << 16;

/// Numbers of the calls.
#[derive(Debug, Clone, Copy)]
enum Call {
    Create = 3,
    Remove = 4,
    /// Resumes, if the flag `SUSPEND` is not set.
    Suspend = 6,
    Status = 7,
    LoadTable = 9,
    TargetStatus = 12,
    Message = 14,
    TargetVersion = 17,
}

/// The current state of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Device {
    /// Major and minor number.
    pub number: (u64, u64),
    /// It has a target, and can be used.
    pub ready: bool,
    /// It is suspended, and requests to it wait.
    pub suspended: bool,
    /// A process has it open, or another device uses it.
    pub in_use: bool,
}

impl Device {
    /// Its file.
    pub fn path(self) -> PathBuf {
        format!("/dev/dm-{}", self.number.1).into()
    }
}

/// What a device, or a piece of it, consists of.
#[derive(Debug)]
pub struct Target<'a> {
    /// The kind of the target, for example `linear`.
    pub kind: &'a str,
    /// Length in sectors.
    pub sectors: u64,
    /// Its parameters, as in the kernel's documentation of this kind.
    pub parameters: String,
}

/// Access to device mapper.
#[derive(Debug)]
pub struct DeviceMapper(File);

impl DeviceMapper {
    /// Opens the control file, for which the kernel loads its module.
    ///
    /// # Errors
    /// The host has no device mapper, or this process may not use it.
    pub fn open() -> io::Result<Self> {
        OpenOptions::new().read(true).write(true).open(CONTROL).map(Self)
    }

    /// Makes one call without targets. Returns all bytes of the reply.
    fn call(&self, call: Call, name: &str, flags: u32, body: &[u8]) -> io::Result<Vec<u8>> {
        self.call_with(call, name, flags, 0, body)
    }

    fn call_with(
        &self,
        call: Call,
        name: &str,
        flags: u32,
        targets: usize,
        body: &[u8],
    ) -> io::Result<Vec<u8>> {
        let number = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        if name.len() >= UUID - NAME || HEADER + body.len() >= CALL {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // Version 4.0 is the first with this header. The cookie is followed by padding and the device's
        // number.
        let header = [4, 0, 0, number(CALL), number(HEADER), number(targets), 0, flags, UDEV, 0, 0, 0];
        let mut bytes: Vec<u8> = header.into_iter().flat_map(u32::to_ne_bytes).collect();
        bytes.extend(name.as_bytes());
        bytes.resize(HEADER, 0);
        bytes.extend(body);
        bytes.resize(CALL, 0);
        let request = nix::request_code_readwrite!(0xfd, call, HEADER);
        // SAFETY: the kernel reads and writes as many bytes as the header says, which is the length of
        // `bytes`.
        let answer = unsafe { libc::ioctl(self.0.as_raw_fd(), request, bytes.as_mut_ptr()) };
        if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(bytes) }
    }

    /// Whether the kernel says that it has no target of this kind. It first tries to load the module.
    pub fn lacks_target(&self, kind: &str) -> bool {
        self.call(Call::TargetVersion, kind, 0, &[]).is_err_and(|error| is(&error, Errno::EINVAL))
    }

    /// The device of this name, if there is one.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn device(&self, name: &str) -> io::Result<Option<Device>> {
        match self.call(Call::Status, name, 0, &[]) {
            Ok(answer) => Ok(Some(device(&answer))),
            Err(error) if is(&error, Errno::ENXIO) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates a device with these targets, or replaces the targets of an existing one. Requests to an
    /// existing device wait meanwhile.
    ///
    /// # Errors
    /// The kernel's error. A device that did not exist before does not exist then either.
    pub fn make(&self, name: &str, targets: &[Target<'_>]) -> io::Result<Device> {
        let made = match self.call(Call::Create, name, 0, &[]) {
            Ok(_) => true,
            Err(error) if is(&error, Errno::EBUSY) => false,
            Err(error) => return Err(error),
        };
        let ready = self.load(name, targets).and_then(|()| self.resume(name));
        if ready.is_err() && made {
            // Ignored, because the first error is the one to report.
            let _ = self.remove(name);
        }
        ready
    }

    fn load(&self, name: &str, targets: &[Target<'_>]) -> io::Result<()> {
        self.call_with(Call::LoadTable, name, 0, targets.len(), &table(targets)?).map(drop)
    }

    /// Suspends a device, after its requests in flight are done and the page cache of its file is written.
    /// New requests wait.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn suspend(&self, name: &str) -> io::Result<()> {
        self.call(Call::Suspend, name, SUSPEND, &[]).map(drop)
    }

    /// Resumes a device, with new targets if some were loaded.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn resume(&self, name: &str) -> io::Result<Device> {
        self.call(Call::Suspend, name, 0, &[]).map(|answer| device(&answer))
    }

    /// Removes a device. A missing device is not an error.
    ///
    /// # Errors
    /// The kernel's error; `EBUSY` while the device is open.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        match self.call(Call::Remove, name, 0, &[]) {
            Err(error) if !is(&error, Errno::ENXIO) => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends a message to the target of a device.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn send_message(&self, name: &str, message: &str) -> io::Result<()> {
        // The message begins with a sector, which selects the target if there are several.
        let body = [0u64.to_ne_bytes().as_slice(), message.as_bytes(), &[0]].concat();
        self.call(Call::Message, name, 0, &body).map(drop)
    }

    /// The status that the target of a device reports.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn status(&self, name: &str) -> io::Result<String> {
        let answer = self.call(Call::TargetStatus, name, NO_FLUSH, &[])?;
        let begin = usize::try_from(number(&answer, 16)).unwrap_or(usize::MAX).saturating_add(TARGET);
        let text = answer.get(begin..).unwrap_or_default();
        let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
        Ok(String::from_utf8_lossy(text).into_owned())
    }
}

/// The targets one after the other, each a `struct dm_target_spec` with its parameters.
fn table(targets: &[Target<'_>]) -> io::Result<Vec<u8>> {
    let (mut table, mut begin) = (vec![], 0_u64);
    for Target { kind, sectors, parameters } in targets {
        // The parameters end with a zero byte, and the next target begins at a multiple of eight.
        let length = (TARGET + parameters.len() + 1).next_multiple_of(8);
        let next = u32::try_from(length).ok().filter(|_| kind.len() < KIND);
        let next = next.ok_or(io::ErrorKind::InvalidInput)?;
        let end = table.len() + length;
        table.extend([begin, *sectors].map(u64::to_ne_bytes).concat());
        table.extend([0, next].map(u32::to_ne_bytes).concat());
        table.extend(kind.as_bytes());
        table.resize(end - length + TARGET, 0);
        table.extend(parameters.as_bytes());
        table.resize(end, 0);
        begin = begin.saturating_add(*sectors);
    }
    Ok(table)
}

/// The device that the header of a reply describes.
fn device(answer: &[u8]) -> Device {
    let (flags, in_use) = (number(answer, 28), number(answer, 24) > 0);
    let number = u64::from(number(answer, 40));
    // `huge_encode_dev` in include/linux/kdev_t.h.
    let number = (number >> 8 & 0xfff, number & 0xff | number >> 12 & 0xf_ff00);
    Device { number, ready: flags & HAS_TABLE != 0, suspended: flags & SUSPEND != 0, in_use }
}

/// The number at this place of a reply.
fn number(answer: &[u8], at: usize) -> u32 {
    let bytes = answer.get(at..).and_then(|rest| rest.first_chunk());
    bytes.map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

fn is(error: &io::Error, errno: Errno) -> bool {
    error.raw_os_error() == Some(errno as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_each_target_where_the_one_before_it_says() {
        let linear =
            |sectors, parameters: &str| Target { kind: "linear", sectors, parameters: parameters.into() };
        // With their zero byte, the first parameters fill a multiple of eight bytes, and the second ones do
        // not.
        let table = table(&[linear(100, "7:0 128"), linear(28, "7:0 4096"), linear(5, "7:0 0")]).unwrap();
        let (mut at, mut found) = (0, vec![]);
        for _ in 0..3 {
            let spec = &table[at..];
            let word = |at: usize| u64::from_ne_bytes(*spec[at..].first_chunk().unwrap());
            let text = |at: usize| spec[at..].split(|byte| *byte == 0).next().unwrap();
            assert!(at.is_multiple_of(8) && text(24) == b"linear");
            found.push((word(0), word(8), String::from_utf8_lossy(text(TARGET)).into_owned()));
            at += usize::try_from(number(spec, 20)).unwrap();
        }
        let expected = [(0, 100, "7:0 128"), (100, 28, "7:0 4096"), (128, 5, "7:0 0")];
        assert_eq!(found, expected.map(|(begin, length, text)| (begin, length, text.to_owned())));
        assert_eq!(at, table.len());
        let long = Target { kind: "a-name-that-is-too-long", sectors: 1, parameters: String::new() };
        assert!(super::table(&[long]).is_err());
    }

    #[test]
    fn a_reply_gives_the_state_of_a_device_and_a_minor_number_above_255() {
        let reply = |open: u32, flags: u32| {
            let number = u32::try_from(nix::sys::stat::makedev(253, 70_000)).unwrap();
            [4, 0, 0, 0, 0, 0, open, flags, 0, 0, number, 0].map(u32::to_ne_bytes).concat()
        };
        let used = device(&reply(2, HAS_TABLE));
        assert_eq!(used, Device { number: (253, 70_000), ready: true, suspended: false, in_use: true });
        assert_eq!(used.path(), PathBuf::from("/dev/dm-70000"));
        assert_eq!(
            device(&reply(0, SUSPEND)),
            Device { ready: false, suspended: true, in_use: false, ..used }
        );
    }

    #[test]
    fn a_refused_call_is_taken_neither_for_a_success_nor_for_a_missing_device() {
        // An ordinary file refuses all calls.
        let mapper = DeviceMapper(tempfile::tempfile().unwrap());
        for result in [
            mapper.device("a").map(drop),
            mapper.make("a", &[]).map(drop),
            mapper.suspend("a"),
            mapper.resume("a").map(drop),
            mapper.remove("a"),
            mapper.send_message("a", "delete 1"),
            mapper.status("a").map(drop),
        ] {
            assert!(result.unwrap_err().raw_os_error().is_some());
        }
    }

    #[test]
    fn a_name_or_message_that_would_be_cut_off_is_not_sent() {
        let mapper = DeviceMapper(tempfile::tempfile().unwrap());
        for result in [mapper.remove(&"a".repeat(128)), mapper.send_message("a", &"b".repeat(CALL))] {
            let error = result.unwrap_err();
            assert_eq!((error.kind(), error.raw_os_error()), (io::ErrorKind::InvalidInput, None));
        }
    }
}
