//! The peer of the witness, in another VM. It checks the stream, and measures how long the witness stands
//! still, which the clocks of a guest need not count.
//!
//! It measures with UDP, because TCP waits ever longer before it repeats a lost packet.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use blixard_witness::{Check, Observation};

use crate::pattern::{PAGE_BYTES, Stamp};
use crate::questions;
use crate::tally::{self, Checked, PAUSE, Tally, milliseconds, spawn};

/// The packets that the witness returns.
struct Pulse {
    socket: UdpSocket,
    begin: Instant,
    tally: Tally,
    longest_silence_ms: AtomicU64,
    shortest_trip_ms: AtomicU64,
}

/// Starts the threads. After the question `anew`, a new connection replaces the old one, which may be broken.
pub fn start(name: &str, witness: SocketAddr) -> io::Result<()> {
    let listener = questions::listen(name)?;
    let pulse: &Pulse = Box::leak(Box::new(Pulse {
        socket: UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
        begin: Instant::now(),
        tally: Tally::new(Check::Stream, "UDP packets"),
        longest_silence_ms: 0.into(),
        shortest_trip_ms: u64::MAX.into(),
    }));
    pulse.socket.connect(witness)?;
    spawn("sender", || pulse.send())?;
    spawn("receiver", || pulse.receive())?;
    let mut records = connect(witness)?;
    questions::answer(listener, move |question| {
        if question == "anew" {
            records = connect(witness)?;
        }
        let tallies = [&*records, &pulse.tally];
        tally::await_rounds(&tallies);
        let silence_ms = pulse.longest_silence_ms.swap(0, SeqCst);
        Ok(Observation { silence_ms, outcomes: tally::take(&tallies) })
    })
}

impl Pulse {
    fn now_ms(&self) -> u64 {
        milliseconds(self.begin.elapsed())
    }

    fn send(&self) {
        loop {
            // The witness cannot be reached while it is suspended.
            let _lost = self.socket.send(&self.now_ms().to_le_bytes());
            // A slow host would do nothing else than carry these packets.
            let pause = Duration::from_millis(self.shortest_trip_ms.load(SeqCst).saturating_mul(8));
            std::thread::sleep(pause.clamp(PAUSE.0, PAUSE.1));
        }
    }

    fn receive(&self) {
        let (mut packet, mut last) = ([0; 8], None);
        loop {
            if self.socket.recv(&mut packet).is_ok() {
                let now = self.now_ms();
                self.shortest_trip_ms.fetch_min(now.saturating_sub(u64::from_le_bytes(packet)), SeqCst);
                self.longest_silence_ms.fetch_max(now - last.replace(now).unwrap_or(now), SeqCst);
                self.tally.count(Ok(0));
            }
        }
    }
}

/// Keeps a stream going for as long as the tally exists.
fn connect(witness: SocketAddr) -> io::Result<Arc<Tally>> {
    let records = Arc::new(Tally::new(Check::Stream, "records"));
    let tally = Arc::downgrade(&records);
    spawn("stream", move || {
        while tally.strong_count() > 0 {
            if let Ok(stream) = TcpStream::connect(witness) {
                converse(stream, &tally);
            }
            std::thread::sleep(PAUSE.1);
        }
    })?;
    Ok(records)
}

/// Returns after a fault.
fn converse(mut stream: TcpStream, tally: &Weak<Tally>) {
    for place in 0..u64::MAX {
        let begin = Instant::now();
        let result = exchange(&mut stream, Stamp { mark: *b"WITNESSS", life: 0, place, version: 0 });
        let has_failed = result.is_err();
        if tally.upgrade().map(|tally| tally.count(result)).is_none() || has_failed {
            return;
        }
        tally::rest(begin);
    }
}

fn exchange(stream: &mut TcpStream, stamp: Stamp) -> Checked {
    let (mut sent, mut received) = ([0; PAGE_BYTES], [0; PAGE_BYTES]);
    stamp.fill(&mut sent);
    let carried = stream.write_all(&sent).and_then(|()| stream.read_exact(&mut received));
    carried
        .map_err(|error| format!("the connection has ended at number {}: {}", stamp.place, error.kind()))?;
    stamp.verify(&received).map(|()| 1)
}
