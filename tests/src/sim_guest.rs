//! The guest's end of the streams of an agent without a host.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::{Frame, HEADER, decode_header};
use blixard_vmm_api::guest::secret::Secret;

/// All bytes that were sent to guests over streams.
pub(crate) type Received = Arc<Mutex<BTreeMap<VmId, Vec<u8>>>>;

/// How the frame of a secret begins.
const SECRET: [u8; 4] = [9, 0, 0, 0];
/// How the frame of a command begins.
const START: [u8; 4] = [1, 0, 0, 0];

/// Takes the first frame from these bytes, if it is complete.
fn take_frame(bytes: &mut &[u8]) -> Option<Frame> {
    let (header, rest) = bytes.split_first_chunk::<HEADER>()?;
    let (kind, length) = decode_header(*header).ok()?;
    let (payload, rest) = rest.split_at_checked(length)?;
    *bytes = rest;
    Frame::decode(kind, payload.to_vec(), |text| serde_json::from_slice(text).ok()).ok()
}

/// The frames in the bytes that a guest has received, up to the first other bytes.
pub fn frames(mut bytes: &[u8]) -> Vec<Frame> {
    std::iter::from_fn(|| take_frame(&mut bytes)).collect()
}

/// The secrets in the bytes that a guest has received, in order, up to the first other frame.
pub fn secrets(bytes: &[u8]) -> Vec<Secret> {
    let secret = |frame| if let Frame::Secret(secret) = frame { Some(secret) } else { None };
    frames(bytes).into_iter().map_while(secret).collect()
}

/// The reply to a frame. Each command copies its input to its output, and ends with the code 3 after it. One
/// without input ends with 0. New sizes of the terminal go to standard error.
fn reply(frame: Frame) -> Option<Frame> {
    Some(match frame {
        Frame::Secret(secret) if secret.is_last => Frame::Exit(WorkloadExit::Code(0)),
        Frame::Start(request) if !request.stdin => Frame::Exit(WorkloadExit::Code(0)),
        Frame::Stdin(bytes) if bytes.is_empty() => Frame::Exit(WorkloadExit::Code(3)),
        Frame::Stdin(bytes) => Frame::Stdout(bytes),
        Frame::Resize(columns, rows) => Frame::Stderr(format!("{columns}x{rows}").into_bytes()),
        Frame::Signal(signal) => Frame::Exit(WorkloadExit::Signal(signal)),
        _ => return None,
    })
}

/// Returns one end of a stream. The other end confirms secrets and runs commands. It sends back all other
/// bytes that it receives, and `end` after the last one.
pub(crate) fn stream(received: Received, vm: VmId) -> io::Result<OwnedFd> {
    let (mut ours, theirs) = UnixStream::pair()?;
    std::thread::spawn(move || -> io::Result<()> {
        let (mut buffer, mut unread, mut has_frames) = (vec![0; 64 << 10], Vec::<u8>::new(), None);
        loop {
            let count = ours.read(&mut buffer)?;
            if count == 0 {
                return ours.write_all(b"end");
            }
            let bytes = buffer.get(..count).unwrap_or_default();
            ignore_poison(received.lock()).entry(vm).or_default().extend(bytes);
            if !*has_frames.get_or_insert(bytes.starts_with(&SECRET) || bytes.starts_with(&START)) {
                ours.write_all(bytes)?;
                continue;
            }
            unread.extend(bytes);
            let mut rest = unread.as_slice();
            while let Some(frame) = take_frame(&mut rest) {
                let Some(frame) = reply(frame) else { continue };
                ours.write_all(&frame.encode(|_| None).unwrap_or_default())?;
                if matches!(frame, Frame::Exit(_)) {
                    return Ok(());
                }
            }
            unread = rest.to_vec();
        }
    });
    Ok(theirs.into())
}
