//! Tests of the stream between a sender and the memory of a receiver, without KVM.

use std::io::{ErrorKind, Read};
use std::os::unix::net::UnixStream;

use proptest::prelude::*;
use vm_memory::{Bytes, GuestAddress};

use super::frame::{FrameReader, FrameWriter, Kind};
use super::pages::LINE;
use super::receiver::{ReceiveError, rounds};
use super::sender::{Last, Sender};
use super::{StreamError, digest};
use crate::layout::{HIGH_RAM_START, LOW_RAM};
use crate::memory::pages::Pages;
use crate::memory::{self, sparse};
use crate::virtio::device::GuestMemory;

/// Pages of the memory in most tests.
const PAGES: u32 = 256;

/// A sender with its memory, and the bytes that it has sent.
struct Source {
    memory: GuestMemory,
    sender: Sender,
    /// The pages that were written since the last round began.
    log: Pages,
    peer: UnixStream,
    stream: Vec<u8>,
}

fn memory_of(pages: u32) -> GuestMemory {
    memory::map_empty(u64::from(pages) * 4096).unwrap()
}

fn address(page: u32) -> GuestAddress {
    let offset = u64::from(page) * 4096;
    GuestAddress(if offset < LOW_RAM.size { offset } else { offset - LOW_RAM.size + HIGH_RAM_START })
}

fn bytes_of(memory: &GuestMemory, first: u32, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count * 4096];
    memory.read_slice(&mut bytes, address(first)).unwrap();
    bytes
}

impl Source {
    fn new(pages: u32, has_log: bool) -> Self {
        let (memory, (socket, peer)) = (memory_of(pages), UnixStream::pair().unwrap());
        peer.set_nonblocking(true).unwrap();
        let sender = Sender::new(socket.into(), b"header", &memory, has_log);
        Self { memory, sender, log: Pages::new(pages.into()), peer, stream: vec![] }
    }

    /// Sets the last byte of some pages. With 0 they are zero.
    fn write(&mut self, first: u32, count: u32, value: u8) {
        self.write_at(first, count, 4095, value);
    }

    fn write_at(&mut self, first: u32, count: u32, offset: u64, value: u8) {
        for page in first..first + count {
            self.memory.write_obj(value, GuestAddress(address(page).0 + offset)).unwrap();
        }
        self.log.add((first, count));
    }

    fn begin_round(&mut self, is_last: bool) {
        let content = sparse::resident(&self.memory).unwrap();
        let digest = Some(digest::of_memory(&self.memory, &content));
        let differing = self.sender.sent_pages().map(|sent| sent.differing(&self.memory, content));
        let last = is_last.then(|| Last { digest, state: b"state".into() });
        self.sender.begin_round(differing.as_ref().unwrap_or(&self.log), last);
        self.log.take(u32::MAX);
    }

    fn turn(&mut self) {
        self.sender.turn(&self.memory);
        assert_eq!(self.peer.read_to_end(&mut self.stream).unwrap_err().kind(), ErrorKind::WouldBlock);
    }

    fn round(&mut self, is_last: bool) {
        self.begin_round(is_last);
        while self.sender.has_work() {
            self.turn();
        }
    }
}

/// Returns the rounds that have ended.
fn receive(stream: &[u8], memory: &GuestMemory) -> Result<Vec<u32>, ReceiveError> {
    let (mut frames, mut ended) = (FrameReader::open(stream)?, vec![]);
    assert_eq!(frames.next()?, (Kind::Header, b"header".as_slice()));
    let note = |_: &_, round| {
        ended.push(round);
        Ok(())
    };
    assert_eq!(rounds(&mut frames, memory, note)?, b"state");
    Ok(ended)
}

#[derive(Debug, Clone)]
enum Step {
    Write(u32, u32, u64, u8),
    Round,
    Turn,
}

fn step() -> impl Strategy<Value = Step> {
    let write = (0..PAGES, 1..150_u32, prop::sample::select(&[0_u64, 63, 64, 4095]), 0..3_u8);
    let write =
        write.prop_map(|(first, count, at, value)| Step::Write(first, count.min(PAGES - first), at, value));
    prop_oneof![2 => write, 1 => Just(Step::Round), 1 => Just(Step::Turn)]
}

/// A short stream with frames of every kind.
fn sample() -> Vec<u8> {
    let mut source = Source::new(PAGES, true);
    source.write(70, 1, 1);
    source.round(false);
    source.write(70, 1, 0);
    source.round(true);
    source.stream
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn the_receiver_has_the_same_memory_however_writes_and_rounds_interleave(
        steps in prop::collection::vec(step(), 0..24), has_log: bool,
    ) {
        let mut source = Source::new(PAGES, has_log);
        for step in steps {
            match step {
                Step::Write(first, count, offset, value) => source.write_at(first, count, offset, value),
                Step::Round => source.begin_round(false),
                Step::Turn => source.turn(),
            }
        }
        source.round(true);
        let (memory, progress) = (memory_of(PAGES), source.sender.progress());
        prop_assert_eq!(receive(&source.stream, &memory).unwrap(), (1..progress.round).collect::<Vec<_>>());
        prop_assert!(bytes_of(&memory, 0, 256) == bytes_of(&source.memory, 0, 256));
        prop_assert_eq!(progress.sent_bytes, source.stream.len() as u64);
    }
}

#[test]
fn a_stream_that_is_cut_or_has_a_wrong_bit_anywhere_is_refused() {
    let (mut stream, memory) = (sample(), memory_of(PAGES));
    assert_eq!(receive(&stream, &memory).unwrap(), [1]);
    for at in 0..stream.len() {
        let cut = receive(&stream[..at], &memory);
        assert!(matches!(cut, Err(ReceiveError::Stream(StreamError::Ended))), "{at}: {cut:?}");
        stream[at] ^= 1 << (at % 8);
        match receive(&stream, &memory) {
            Err(ReceiveError::Stream(StreamError::Damaged(_))) => {}
            Err(ReceiveError::Stream(StreamError::Version(_))) => assert!((8..12).contains(&at)),
            other => panic!("{at}: {other:?}"),
        }
        stream[at] ^= 1 << (at % 8);
    }
}

#[test]
fn a_stream_that_lacks_a_whole_frame_is_refused() {
    let mut stream = sample();
    let first_pages = 12 + 16 + b"header".len();
    assert_eq!(stream[first_pages], Kind::Pages as u8);
    stream.drain(first_pages..first_pages + 16 + 24 + 8 + 4096);
    let refused = receive(&stream, &memory_of(PAGES)).unwrap_err();
    assert!(refused.to_string().contains("checksum of a frame's header"), "{refused}");
}

#[test]
fn pages_outside_of_memory_or_in_contradiction_are_refused() {
    for (fields, pages) in
        [([4, 1, 0], 1), ([u64::MAX, 0, 1], 0), ([0, 1, 1], 1), ([0, 3, 0], 1), ([0, 0, 0], 1)]
    {
        let mut frames = FrameWriter::new();
        frames.add(Kind::Header, b"header");
        frames.add(
            Kind::Pages,
            &[fields.map(u64::to_le_bytes).concat(), vec![255; pages * (8 + 4096)]].concat(),
        );
        let refused = receive(frames.unsent(), &memory_of(PAGES)).unwrap_err();
        assert!(refused.to_string().contains("invalid pages"), "{fields:?}: {refused}");
    }
}

#[test]
fn a_page_with_more_or_fewer_lines_than_its_mask_is_refused() {
    for length in [0, 2 * LINE - 1, 2 * LINE + 1, 3 * LINE] {
        let mut frames = FrameWriter::new();
        frames.add(Kind::Header, b"header");
        frames.add(Kind::Pages, &[[0, 1, 0, 0b101].map(u64::to_le_bytes).concat(), vec![7; length]].concat());
        let refused = receive(frames.unsent(), &memory_of(PAGES)).unwrap_err();
        assert!(refused.to_string().contains("invalid pages"), "{length}: {refused}");
    }
}

#[test]
fn the_digest_finds_a_write_that_the_log_lacks() {
    let mut source = Source::new(PAGES, true);
    source.write(3, 2, 1);
    source.round(false);
    source.write(4, 1, 2);
    source.log.take(u32::MAX);
    source.round(true);
    let refused = receive(&source.stream, &memory_of(PAGES));
    assert!(matches!(refused, Err(ReceiveError::Stream(StreamError::Digest { .. }))), "{refused:?}");
}

#[test]
fn zero_pages_take_almost_no_room_in_the_stream_and_none_in_the_receiver() {
    let mut source = Source::new(PAGES, true);
    source.write(64, 128, 1);
    source.round(false);
    let before = source.stream.len();
    source.write(0, PAGES, 0);
    source.round(true);
    assert!(source.stream.len() - before < 256);
    let memory = memory_of(PAGES);
    receive(&source.stream, &memory).unwrap();
    assert_eq!(sparse::resident(&memory).unwrap(), sparse::resident(&memory_of(PAGES)).unwrap());
}

#[test]
fn only_the_changed_lines_of_a_rewritten_page_are_sent() {
    let all = 12 * PAGES;
    let mut source = Source::new(all, true);
    let mut bytes_of_round = |first, count, offset, value| {
        let before = source.stream.len();
        source.write_at(first, count, offset, value);
        source.round(false);
        source.stream.len() - before
    };
    bytes_of_round(0, all, 4095, 1);
    // These pages take all room for copies, and are not written again.
    bytes_of_round(0, all, 0, 2);
    assert!(bytes_of_round(all - 100, 100, 0, 3) > 100 * 4096);
    assert!(bytes_of_round(all - 100, 100, 700, 4) < 100 * 80);
    assert!(bytes_of_round(all - 100, 100, 700, 4) < 100 * 16);
    source.round(true);
    let memory = memory_of(all);
    receive(&source.stream, &memory).unwrap();
    assert!(bytes_of(&memory, 0, all as usize) == bytes_of(&source.memory, 0, all as usize));
}

#[test]
fn a_page_that_was_zero_in_between_gets_its_earlier_content_again() {
    let mut source = Source::new(PAGES, true);
    for value in [1, 1, 0, 1] {
        source.write(9, 1, value);
        source.round(false);
    }
    source.round(true);
    let memory = memory_of(PAGES);
    receive(&source.stream, &memory).unwrap();
    assert_eq!(bytes_of(&memory, 9, 1)[4095], 1);
}

#[test]
fn memory_above_the_gap_for_devices_arrives_at_its_address() {
    let low = (LOW_RAM.size / 4096) as u32;
    let mut source = Source::new(low + PAGES, true);
    source.write(low - 1, 2, 9);
    source.sender.begin_round(&source.log, Some(Last { digest: None, state: b"state".into() }));
    source.turn();
    let memory = memory_of(low + PAGES);
    receive(&source.stream, &memory).unwrap();
    assert_eq!([low - 2, low - 1, low, low + 1].map(|page| bytes_of(&memory, page, 1)[4095]), [0, 9, 9, 0]);
}

#[test]
fn a_turn_reads_a_bounded_amount_and_never_waits_for_the_socket() {
    let mut source = Source::new(16 * PAGES, true);
    source.log.add((0, 16 * PAGES));
    source.begin_round(false);
    let turns = std::iter::from_fn(|| source.sender.has_work().then(|| source.turn())).count();
    assert!(turns >= 16, "{turns}");
    source.write(0, 16 * PAGES, 1);
    source.begin_round(false);
    (0..32).for_each(|_| source.sender.turn(&source.memory));
    assert!(source.sender.has_work() && source.sender.progress().failure.is_none());
    drop(source.peer);
    source.sender.check_socket();
    assert!(!source.sender.has_work() && source.sender.progress().failure.is_some());
}
