//! The guest's end of the streams of an agent without a host.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use blixard_vmm_api::VmId;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::{Frame, HEADER, decode_header};
use blixard_vmm_api::guest::secret::Secret;
use blixard_vmm_api::locks::ignore_poison;

/// All bytes that were sent to guests over streams.
pub(crate) type Received = Arc<Mutex<BTreeMap<VmId, Vec<u8>>>>;

/// How the frame of a secret begins.
const SECRET: [u8; 4] = [9, 0, 0, 0];

/// The secrets in the bytes that a guest has received, in order, up to the first other frame.
pub fn secrets(mut bytes: &[u8]) -> Vec<Secret> {
    let next = || {
        let (header, rest) = bytes.split_first_chunk::<HEADER>()?;
        let (kind, length) = decode_header(*header).ok()?;
        let (payload, rest) = rest.split_at_checked(length)?;
        bytes = rest;
        match Frame::decode(kind, payload.to_vec(), |_| None) {
            Ok(Frame::Secret(secret)) => Some(secret),
            _ => None,
        }
    };
    std::iter::from_fn(next).collect()
}

/// Returns one end of a stream. The other end confirms secrets. It sends back all other bytes that it
/// receives, and `end` after the last one.
pub(crate) fn stream(received: Received, vm: VmId) -> io::Result<OwnedFd> {
    let (mut ours, theirs) = UnixStream::pair()?;
    std::thread::spawn(move || -> io::Result<()> {
        let (mut buffer, mut request, mut has_secrets) = (vec![0; 64 << 10], Vec::new(), None);
        loop {
            let count = ours.read(&mut buffer)?;
            if count == 0 {
                return ours.write_all(b"end");
            }
            let bytes = buffer.get(..count).unwrap_or_default();
            ignore_poison(received.lock()).entry(vm).or_default().extend(bytes);
            if !*has_secrets.get_or_insert(bytes.starts_with(&SECRET)) {
                ours.write_all(bytes)?;
                continue;
            }
            request.extend(bytes);
            if secrets(&request).last().is_some_and(|secret| secret.is_last) {
                return ours
                    .write_all(&Frame::Exit(WorkloadExit::Code(0)).encode(|_| None).unwrap_or_default());
            }
        }
    });
    Ok(theirs.into())
}
