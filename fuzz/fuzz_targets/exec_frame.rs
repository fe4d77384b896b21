//! Fuzzes the frames of exec streams, which a client sends to init and a guest to the CLI.
#![no_main]

use blixard_vmm_api::guest::frame::{Frame, HEADER, decode_header};
use blixard_vmm_api::guest::processes::{Reply, Request};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let Some((header, rest)) = data.split_first_chunk::<HEADER>() else { return };
    let Ok((kind, length)) = decode_header(*header) else { return };
    let payload = rest.get(..length).unwrap_or(rest).to_vec();
    if let Ok(frame) = Frame::decode(kind, payload, |t| serde_json::from_slice(t).ok()) {
        let _ = frame.encode(|r| serde_json::to_vec(r).ok());
        if let Frame::Process(json) = frame {
            let _ = serde_json::from_slice::<Request>(&json).map(|request| request.validate());
            let _ = serde_json::from_slice::<Reply>(&json);
        }
    }
});
