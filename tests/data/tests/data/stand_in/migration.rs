//! Live migration. The guest's memory is its cache of words, which each round sends as a line of JSON.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use blixard_vmm_api::ExitReason;
use blixard_vmm_api::control::Reply;
use blixard_vmm_api::migration::{Answer, Incoming, Migration, Progress, Request, Stage};

use super::Vm;
use super::control::State;
use super::files::Words;

/// The number of a round, whether it is the last, and the cache. Round 0 stands for the header.
type Line = (u32, bool, Words);

pub struct Sending {
    stream: File,
    progress: Progress,
    was_paused: bool,
    throttle_percent: u8,
}

impl State {
    pub fn is_sealed(&self) -> bool {
        self.migration.is_some_and(|migration| migration.stage == Stage::Sealed)
    }
}

impl Vm {
    pub(super) fn migrate(&self, state: &mut State, request: Request, mut passed: Vec<File>) -> Reply {
        if let (Request::Begin { id }, None) = (&request, state.migration) {
            self.written
                .lock()
                .unwrap()
                .values_mut()
                .for_each(|disk| while !disk.take_pieces().is_empty() {});
            state.migration = Some(Migration { id: *id, stage: Stage::Sending });
            let (stream, was_paused) = (passed.remove(0), state.is_paused);
            let sending = Sending { stream, progress: Progress::default(), was_paused, throttle_percent: 0 };
            let sending = state.sending.insert(sending);
            return self.send_memory(sending, false);
        }
        let (Some(sending), Some(migration)) = (&mut state.sending, &mut state.migration) else {
            let reason = "the VM is not being sent".into();
            return if request == Request::Cancel { Reply::Done } else { Reply::Refused { reason } };
        };
        match request {
            Request::Begin { .. } => Reply::Refused { reason: "the VM is being sent".into() },
            Request::Status => Reply::Migrating(sending.progress.clone()),
            Request::Throttle { percent } => {
                sending.throttle_percent = percent;
                Reply::Migrating(sending.progress.clone())
            }
            Request::Written { disk } => {
                Reply::Written { runs: self.written.lock().unwrap().entry(disk).or_default().take_pieces() }
            }
            Request::Round | Request::Finish { .. } => {
                let is_last = request != Request::Round;
                if is_last {
                    (state.is_paused, migration.stage) = (true, Stage::Sealed);
                }
                sending.progress.round += 1;
                self.send_memory(sending, is_last)
            }
            Request::Cancel => {
                (state.is_paused, state.migration) = (sending.was_paused, None);
                state.sending = None;
                Reply::Done
            }
        }
    }

    fn send_memory(
        &self,
        Sending { stream, progress, throttle_percent, .. }: &mut Sending,
        is_last: bool,
    ) -> Reply {
        let line: Line = (progress.round, is_last, self.cache.lock().unwrap().clone());
        let mut line = serde_json::to_string(&line).unwrap();
        if self.workload() == ["hasty"] && progress.round > 0 && *throttle_percent < 50 {
            line += &" ".repeat(1 << 20);
            std::thread::sleep(std::time::Duration::from_millis(400));
        }
        line += "\n";
        progress.queued_bytes = line.len() as u64;
        progress.sent_bytes += progress.queued_bytes;
        progress.is_complete = is_last;
        progress.has_sent_all_writes =
            is_last && !self.written.lock().unwrap().values().any(|disk| disk.has_pieces());
        progress.failure = stream.write_all(line.as_bytes()).err().map(|error| error.to_string());
        Reply::Migrating(progress.clone())
    }

    /// Returns when the VM is complete and paused.
    pub(super) fn receive(&self, incoming: &Incoming) {
        let stream = self.file(&incoming.stream);
        // The agent may pass a socket that does not block.
        let socket = UnixStream::from(OwnedFd::from(stream));
        socket.set_nonblocking(false).unwrap();
        let answer = |answer: Answer| writeln!(&socket, "{}", serde_json::to_string(&answer).unwrap()).ok();
        for line in BufReader::new(&socket).lines().map_while(Result::ok) {
            let (round, is_last, words): Line = serde_json::from_str(&line).unwrap();
            if self.workload() == ["picky"] {
                answer(Answer::Refused { reason: "the processor lacks avx512f".into(), incompatible: true });
                break;
            } else if is_last && self.workload() == ["garbled"] {
                answer(Answer::Refused { reason: "the stream is damaged".into(), incompatible: false });
                break;
            } else if is_last {
                *self.cache.lock().unwrap() = words;
                let mut state = self.control.lock().unwrap();
                state.is_paused = true;
                state.migration = Some(Migration { id: incoming.id, stage: Stage::Received });
                answer(Answer::Loaded);
                return;
            }
            answer(if round == 0 { Answer::Accepted } else { Answer::Round { round } });
        }
        self.end(ExitReason::Killed, None)
    }
}
