//! Reads the metrics of a VMM.
//!
//! A VMM is hostile: the number of samples, the length of their names and the time to reply are limited, and
//! samples of the wrong form are dropped.

use std::path::Path;
use std::time::{Duration, Instant};

use blixard_netd_api::Traffic;
use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::stats::{BUCKETS_MAX, Sample, Value};

use crate::vmm_call::{CallError, VmmCall};

/// Maximum number of samples of one VM.
const SAMPLES_MAX: usize = 4096;
/// Maximum length of the name of a device or metric, in bytes.
const NAME_BYTES_MAX: usize = 40;
/// How long a VMM may take to send all samples.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// Reads all samples of the VM with this folder of sockets.
///
/// # Errors
/// See [`CallError`].
pub fn read(sockets: &Path) -> Result<Vec<Sample>, CallError> {
    let call = VmmCall::connect(sockets)?;
    let deadline = Instant::now() + ANSWER_TIME_MAX;
    let mut samples = vec![];
    let mut from = 0usize;
    loop {
        let request = Request::Metrics { from: u32::try_from(from).unwrap_or(u32::MAX) };
        let Reply::Metrics(page) = call.ask(&request, &[], deadline)? else {
            return Err(CallError::Confused);
        };
        from = from.saturating_add(page.samples.len());
        let over = page.samples.is_empty() || from >= page.total as usize || from >= SAMPLES_MAX;
        samples.extend(page.samples.into_iter().filter(is_sound));
        if over {
            samples.truncate(SAMPLES_MAX);
            return Ok(samples);
        }
    }
}

/// The VMM's name for the first nic that the agent gives it.
const NIC: &str = "net.nic0";

/// Whether the kernel passes the frames of the nics, so that the VMM counts none.
pub fn is_kernel_served(samples: &[Sample]) -> bool {
    samples.iter().any(|s| s.device == NIC && s.name == "kernel_served" && s.value == Value::Count(1))
}

/// Sets a nic's counters to what the host counted at the TAP, because the VMM has not counted these frames.
pub fn set_traffic(samples: &mut [Sample], index: usize, traffic: &Traffic) {
    let device = format!("net.nic{index}");
    for sample in samples.iter_mut().filter(|sample| sample.device == device && sample.queue.is_none()) {
        let count = match sample.name.as_str() {
            "received_frames" => traffic.received_frames,
            "received_bytes" => traffic.received_bytes,
            "received_dropped" => traffic.received_dropped,
            "sent_frames" => traffic.sent_frames,
            "sent_bytes" => traffic.sent_bytes,
            "sent_dropped" => traffic.sent_dropped,
            _ => continue,
        };
        sample.value = Value::Count(count);
    }
}

/// Whether names and buckets have the form that our VMM gives them.
fn is_sound(sample: &Sample) -> bool {
    let plain = |name: &str| {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
        !name.is_empty() && name.len() <= NAME_BYTES_MAX && name.bytes().all(allowed)
    };
    let bounded = match &sample.value {
        Value::Count(_) => true,
        Value::Histogram(histogram) => histogram.buckets.len() <= BUCKETS_MAX,
    };
    bounded && plain(&sample.device) && plain(&sample.name)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::thread;

    use blixard_vmm_api::control::FromVmm;
    use blixard_vmm_api::stats::{Histogram, Samples};
    use nix::sys::socket::{
        AddressFamily, Backlog, MsgFlags, SockFlag, SockType, UnixAddr, accept, bind, listen, recv, send,
        socket,
    };

    use super::*;
    use crate::launch::CONTROL_SOCKET;

    fn sample(device: &str, name: &str, value: Value) -> Sample {
        Sample { device: device.into(), queue: None, name: name.into(), value }
    }

    /// Reads from a VMM that sends these replies, one per request, and then nothing.
    fn read_from(answers: Vec<Vec<u8>>) -> Result<Vec<Sample>, CallError> {
        let folder = tempfile::tempdir().unwrap();
        let listener =
            socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None).unwrap();
        let address = UnixAddr::new(&folder.path().join(CONTROL_SOCKET)).unwrap();
        bind(listener.as_raw_fd(), &address).unwrap();
        listen(&listener, Backlog::new(1).unwrap()).unwrap();
        let vmm = thread::spawn(move || {
            let client = accept(&listener).unwrap();
            let mut request = [0; 1000];
            for answer in answers {
                if recv(client.as_raw_fd(), &mut request, MsgFlags::empty()).unwrap() == 0 {
                    return;
                }
                send(client.as_raw_fd(), &answer, MsgFlags::empty()).unwrap();
            }
            // Until the agent gives up.
            while recv(client.as_raw_fd(), &mut request, MsgFlags::empty()).is_ok_and(|length| length > 0) {}
        });
        let result = read(folder.path());
        vmm.join().unwrap();
        result
    }

    fn page(samples: Vec<Sample>, total: u32) -> Vec<u8> {
        serde_json::to_vec(&FromVmm::Reply(Reply::Metrics(Samples { samples, total }))).unwrap()
    }

    #[test]
    fn all_pages_are_read_and_unsound_samples_left_out() {
        let good = |n: u64| sample("net.nic0", "received_frames", Value::Count(n));
        let long = Histogram { sum: 0, buckets: vec![0; BUCKETS_MAX + 1] };
        let first = vec![
            good(1),
            sample("evil\"} 1\n", "a", Value::Count(0)),
            sample("a", &"n".repeat(41), Value::Count(0)),
            sample("a", "b", Value::Histogram(long)),
        ];
        let read = read_from(vec![page(first, 5), page(vec![good(2)], 5)]).unwrap();
        assert_eq!(read, [good(1), good(2)]);
    }

    #[test]
    fn what_the_kernel_has_passed_is_counted_at_the_tap() {
        let count = |name: &str, n| sample(NIC, name, Value::Count(n));
        let mut samples = vec![
            count("received_bytes", 0),
            count("sent_frames", 0),
            count("failures", 3),
            sample("blk.root", "sent_frames", Value::Count(4)),
            count("kernel_served", 0),
        ];
        assert!(!is_kernel_served(&samples));
        samples[4] = count("kernel_served", 1);
        assert!(is_kernel_served(&samples));
        let traffic = Traffic { received_bytes: 1, sent_frames: 2, ..Traffic::default() };
        set_traffic(&mut samples, 0, &traffic);
        let counts: Vec<_> = samples.iter().map(|sample| sample.value.clone()).collect();
        assert_eq!(counts, [1, 2, 3, 4, 1].map(Value::Count));
    }

    #[test]
    fn a_vmm_that_tells_forever_nonsense_or_nothing_is_left_alone() {
        let endless = page(vec![sample("a", "b", Value::Count(0)); 200], u32::MAX);
        assert_eq!(read_from(vec![endless; 40]).unwrap().len(), SAMPLES_MAX);
        assert_eq!(read_from(vec![page(vec![], u32::MAX)]).unwrap(), []);
        let old = serde_json::to_vec(&FromVmm::Reply(Reply::Refused { reason: "unknown".into() })).unwrap();
        assert!(matches!(read_from(vec![old]), Err(CallError::Refused(reason)) if reason == "unknown"));
        assert!(matches!(read_from(vec![vec![b'x'; 10]]), Err(CallError::Confused)));
        assert!(matches!(read_from(vec![]), Err(CallError::NoAnswer)));
    }
}
