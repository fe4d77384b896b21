//! Serves a block device of the guest's kernel (include/uapi/linux/nbd.h).

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;

use super::blocks::{BLOCK_BYTES, Blocks};
use crate::modprobe;

const SET_SOCK: libc::Ioctl = 0xab00;
const SET_BLKSIZE: libc::Ioctl = 0xab01;
const DO_IT: libc::Ioctl = 0xab03;
const SET_SIZE_BLOCKS: libc::Ioctl = 0xab07;
/// The magic number of a reply, and no error.
const REPLY: [u8; 8] = [0x67, 0x44, 0x66, 0x98, 0, 0, 0, 0];
const READ: u16 = 0;
const WRITE: u16 = 1;

fn path(number: usize) -> String {
    format!("/dev/nbd{number}")
}

/// The path of a device, as soon as it is served. The client learns it if that fails.
pub fn awaited(number: usize) -> String {
    let size = format!("/sys/block/nbd{number}/size");
    while !std::fs::read_to_string(&size).is_ok_and(|sectors| sectors.trim() != "0") {
        std::thread::sleep(Duration::from_millis(10));
    }
    path(number)
}

fn control(device: &File, request: libc::Ioctl, value: u64) -> io::Result<()> {
    // SAFETY: these requests take a number, and touch no memory of ours.
    Ok(Errno::result(unsafe { libc::ioctl(device.as_raw_fd(), request, value) }).map(drop)?)
}

fn open(number: usize) -> io::Result<File> {
    if !Path::new(&path(number)).exists() && !modprobe::load(&modprobe::folder()?, "nbd").unwrap_or(false) {
        return Err(io::Error::other("the guest's kernel lacks the module nbd"));
    }
    File::options().read(true).write(true).open(path(number))
}

/// Returns only with a failure.
pub fn serve(
    number: usize,
    bytes: u64,
    blocks: &mut Blocks<impl FnMut(u64) -> io::Result<Vec<u8>>>,
) -> io::Result<()> {
    let (device, (mut ours, theirs)) = (open(number)?, UnixStream::pair()?);
    control(&device, SET_SOCK, theirs.as_raw_fd().unsigned_abs().into())?;
    control(&device, SET_BLKSIZE, BLOCK_BYTES as u64)?;
    control(&device, SET_SIZE_BLOCKS, bytes.div_ceil(BLOCK_BYTES as u64))?;
    drop(theirs);
    // The kernel closes its socket if this fails.
    std::thread::Builder::new().spawn(move || control(&device, DO_IT, 0))?;
    loop {
        let (_magic_and_flags, kind) = (field::<6>(&ours)?, u16::from_be_bytes(field(&ours)?));
        let (cookie, offset) = (field::<8>(&ours)?, u64::from_be_bytes(field(&ours)?));
        let mut data = vec![0; u32::from_be_bytes(field(&ours)?) as usize];
        match kind {
            READ => blocks.read(offset, &mut data)?,
            WRITE => {
                ours.read_exact(&mut data)?;
                blocks.write(offset, &std::mem::take(&mut data));
            }
            _ => return Err(io::Error::other("the kernel has detached the disk")),
        }
        ours.write_all(&[REPLY, cookie].concat())?;
        ours.write_all(&data)?;
    }
}

fn field<const N: usize>(mut socket: &UnixStream) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    socket.read_exact(&mut bytes).map(|()| bytes)
}
