//! Fuzzes the frames that another member sends: append requests and replies, calls, beginnings of snapshots.
#![no_main]

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use blixard_consensus::codec::{Reader, put_append, put_appended};
use blixard_consensus::peer::call::Question;
use blixard_consensus::peer::frame::{self, Kind};
use blixard_consensus::peer::snapshot::Begin;
use libfuzzer_sys::fuzz_target;

/// Runs a future that never waits, because all of its input is in memory.
fn now<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("reading from a slice must not wait"),
    }
}

fn append(content: &[u8]) {
    let Ok(request) = Reader(content).append() else { return };
    let mut again = Vec::new();
    put_append(&mut again, &request).unwrap();
    let read = Reader(&again).append().unwrap();
    let mut third = Vec::new();
    put_append(&mut third, &read).unwrap();
    assert_eq!(again, third);
    for entry in &request.entries {
        if let openraft::EntryPayload::Normal(command) = &entry.payload {
            // The command may be unknown to this version, but must not cause a panic.
            command.take_proposal().ok();
        }
    }
}

fn answer(content: &[u8]) {
    let Ok(answer) = Reader(content).appended() else { return };
    let mut again = Vec::new();
    put_appended(&mut again, &answer);
    assert_eq!(again, content);
}

fuzz_target!(|bytes: &[u8]| {
    let mut stream = bytes;
    while let Ok(Some(frame)) = now(frame::read(&mut stream)) {
        match frame.kind {
            Kind::Append => {
                append(&frame.content);
                answer(&frame.content);
            }
            Kind::Call => drop(serde_json::from_slice::<Question>(&frame.content)),
            Kind::SnapshotBegin => drop(serde_json::from_slice::<Begin>(&frame.content)),
            _ => {}
        }
    }
});
