//! The stand-in as a spare VMM.

use std::fs::File;
use std::io::{BufReader, IoSliceMut};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::process::exit;

use blixard_vmm_api::VmConfig;
use blixard_vmm_api::spare::{DESCRIPTORS_MAX, FIRST_NUMBER, GO, PROCESS_NAME, READY, RUN};
use nix::sys::prctl::{get_name, set_name};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recv, recvmsg, send};

use super::own;

pub fn read_config(file: RawFd) -> VmConfig {
    serde_json::from_reader(BufReader::new(File::from(own(file)))).unwrap()
}

/// Returns the configuration of a VM when its guest may run. Exits if the agent ends before that.
pub fn wait_for_vm(socket: &OwnedFd) -> VmConfig {
    let (socket, name) = (socket.as_raw_fd(), get_name().unwrap());
    set_name(PROCESS_NAME).unwrap();
    send(socket, READY, MsgFlags::MSG_NOSIGNAL).unwrap_or_else(|_| exit(0));
    let (mut text, mut control) = ([0; RUN.len() + 8], nix::cmsg_space!([RawFd; DESCRIPTORS_MAX]));
    let mut slices = [IoSliceMut::new(&mut text)];
    let message = recvmsg::<()>(socket, &mut slices, Some(&mut control), MsgFlags::empty());
    let passed = message.ok().and_then(|message| message.cmsgs().unwrap().next());
    let Some(ControlMessageOwned::ScmRights(mut numbers)) = passed else { exit(0) };
    let mut config = read_config(numbers.pop().unwrap());
    for number in config.descriptors.values_mut() {
        *number = numbers[usize::try_from(*number - FIRST_NUMBER).unwrap()];
    }
    let most = u64::from_le_bytes(text[RUN.len()..].try_into().unwrap());
    setrlimit(Resource::RLIMIT_FSIZE, most, most).unwrap();
    if recv(socket, &mut text, MsgFlags::empty()) != Ok(GO.len()) {
        exit(0);
    }
    set_name(&name).unwrap();
    config
}
