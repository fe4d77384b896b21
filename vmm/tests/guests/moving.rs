//! The client of a live migration: it sends requests to the source and reads the answers of the target.

use std::io::{BufRead, BufReader};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{self, Reply};
use blixard_vmm_api::migration::{Answer, Progress, Request, Stage};

use crate::vm::Control;

/// The identity of all moves.
pub fn id() -> VmId {
    VmId::from_u128(54)
}

/// The stage that a VMM reports.
pub fn stage(control: &Control) -> Option<Stage> {
    control.status().migration.inspect(|migration| assert_eq!(migration.id, id())).map(|it| it.stage)
}

/// Checks that a request is refused with these words.
#[track_caller]
pub fn is_refused(control: &Control, request: &control::Request, words: &str) {
    let reply = control.ask(request);
    assert!(matches!(&reply, Reply::Refused { reason } if reason.contains(words)), "{request:?}: {reply:?}");
}

/// One migration.
pub struct Move {
    pub source: Control,
    answers: BufReader<UnixStream>,
}

impl Move {
    /// Begins to send. Also returns the stream for the target.
    pub fn begin(source: Control) -> (Self, OwnedFd) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_read_timeout(Some(Duration::from_secs(300))).unwrap();
        let begin = control::Request::Migrate(Request::Begin { id: id() });
        let (reply, _) = source.ask_with(&begin, &[ours.as_raw_fd()]);
        assert_eq!(reply, Reply::Migrating(Progress::default()));
        (Self { source, answers: BufReader::new(ours) }, theirs.into())
    }

    #[track_caller]
    pub fn ask(&self, request: Request) -> Progress {
        match self.source.ask(&control::Request::Migrate(request)) {
            Reply::Migrating(progress) => progress,
            other => panic!("{other:?} instead of the progress"),
        }
    }

    #[track_caller]
    pub fn answer(&mut self) -> Answer {
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }

    /// Sends a round and waits until it has arrived. Returns the bytes that it had to send.
    #[track_caller]
    pub fn round(&mut self) -> u64 {
        let Progress { round, queued_bytes, failure, .. } = self.ask(Request::Round);
        assert_eq!((failure, self.answer()), (None, Answer::Round { round }));
        queued_bytes
    }

    /// Sends the rest and waits until the target has compared all memory.
    #[track_caller]
    pub fn finish(&mut self) {
        assert_eq!(self.ask(Request::Finish { checksum: true }).failure, None);
        assert_eq!((self.answer(), stage(&self.source)), (Answer::Loaded, Some(Stage::Sealed)));
    }

    /// Checks that the target refuses with these words. Returns whether it calls the VM incompatible.
    #[track_caller]
    pub fn refusal(&mut self, words: &str) -> bool {
        match self.answer() {
            Answer::Refused { reason, incompatible } if reason.contains(words) => incompatible,
            other => panic!("{other:?} instead of a refusal with {words:?}"),
        }
    }

    pub fn cancel(&self) {
        assert_eq!(self.source.ask(&control::Request::Migrate(Request::Cancel)), Reply::Done);
        assert_eq!(stage(&self.source), None);
    }
}
