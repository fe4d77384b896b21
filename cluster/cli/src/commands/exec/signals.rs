//! Signals for a command in a VM. `exec` passes them on, and must end itself if the command does not react:
//! the VM may be paused, or the command may hang.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_vmm_api::guest::frame::Frame;
use futures::stream::{self, Stream, StreamExt};
use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::local::signals::ONE_SIGNAL;

/// How long a command may take to end after a signal.
const PATIENCE: Duration = Duration::from_secs(10);
const PASSED_ON: [Signal; 6] =
    [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGUSR2];

/// Receives the signals for the command from now on. Before this, they end the process, and the command does
/// not get them.
pub fn receive() -> impl Stream<Item = Signal> + Unpin {
    stream::select_all(PASSED_ON.iter().filter_map(|&kind| {
        let mut signals = signal(SignalKind::from_raw(kind as i32)).ok()?;
        Some(stream::poll_fn(move |context| signals.poll_recv(context).map(|seen| seen.map(|()| kind))))
    }))
}

/// Passes signals on to the command. Returns the signal that should have ended it and did not. With `typed` a
/// user types the input of the command, and `output` is the time of its newest output.
pub async fn pass_on(
    mut seen: impl Stream<Item = Signal> + Unpin,
    events: mpsc::Sender<Frame>,
    typed: bool,
    output: &Cell<Option<Instant>>,
) -> Signal {
    let mut unanswered = Unanswered::default();
    loop {
        let pause = unanswered.next_check().map(|at| at.saturating_duration_since(Instant::now()));
        tokio::select! {
            Some(kind) = seen.next() => {
                if unanswered.add(kind, Instant::now(), output.get()) {
                    return kind;
                }
                // If the VM does not accept frames, this one is useless.
                let _full = events.try_send(Frame::Signal(number(kind)));
            }
            () = tokio::time::sleep(pause.unwrap_or(PATIENCE)) => {
                if let Some(kind) = unanswered.overdue(Instant::now(), output.get(), typed) {
                    return kind;
                }
            }
        }
    }
}

/// Its number, which is below 32 for all signals here.
pub fn number(signal: Signal) -> u8 {
    u8::try_from(signal as i32).unwrap_or(0)
}

/// Signals that usually end a command, with the time of each.
#[derive(Default)]
struct Unanswered(BTreeMap<Signal, Instant>);

impl Unanswered {
    /// Adds a signal. Returns true if it is the second one without a reaction.
    fn add(&mut self, kind: Signal, now: Instant, output: Option<Instant>) -> bool {
        if !matches!(kind, Signal::SIGINT | Signal::SIGTERM | Signal::SIGHUP) {
            return false;
        }
        let since = *self.0.entry(kind).or_insert(now);
        if has_reacted(kind, since, output) {
            self.0.insert(kind, now);
            return false;
        }
        now.saturating_duration_since(since) > ONE_SIGNAL
    }

    fn next_check(&self) -> Option<Instant> {
        self.0.values().min().map(|since| *since + PATIENCE)
    }

    /// Forgets the signals whose time is over. Returns one to which the command has not reacted. Ctrl-C is no
    /// reason to end the connection to a program in use.
    fn overdue(&mut self, now: Instant, output: Option<Instant>, typed: bool) -> Option<Signal> {
        let over = self.0.extract_if(.., |_, since| now.saturating_duration_since(*since) >= PATIENCE);
        let over: Vec<_> = over.collect();
        let is_excused = |kind, since| has_reacted(kind, since, output) || (typed && kind == Signal::SIGINT);
        over.into_iter().find(|(kind, since)| !is_excused(*kind, *since)).map(|(kind, _)| kind)
    }
}

/// A program that handles Ctrl-C shows something, such as a new prompt, and continues. After the other
/// signals it has to end.
fn has_reacted(kind: Signal, since: Instant, output: Option<Instant>) -> bool {
    kind == Signal::SIGINT && output > Some(since)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn exec_gives_up_on_a_command_after_a_timeout_or_the_second_signal() {
        for kind in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
            let (mut unanswered, begin) = (Unanswered::default(), Instant::now());
            assert!(!unanswered.add(kind, begin, None));
            assert!(!unanswered.add(kind, begin + SECOND / 100, None), "`timeout` sends two at once");
            assert_eq!(unanswered.next_check(), Some(begin + PATIENCE));
            assert!(unanswered.add(kind, begin + SECOND, None));
            assert_eq!(unanswered.overdue(begin + SECOND, None, false), None);
            assert_eq!(unanswered.overdue(begin + PATIENCE, None, false), Some(kind));
        }
    }

    #[test]
    fn a_program_that_handles_interrupts_keeps_its_connection() {
        let (mut unanswered, begin) = (Unanswered::default(), Instant::now());
        let prompt = |at| Some(at + SECOND / 10);
        assert!(!unanswered.add(Signal::SIGINT, begin, None));
        assert!(!unanswered.add(Signal::SIGINT, begin + SECOND, prompt(begin)));
        assert_eq!(unanswered.overdue(begin + 2 * PATIENCE, prompt(begin + SECOND), false), None);
        assert!(!unanswered.add(Signal::SIGINT, begin + 3 * PATIENCE, None));
        assert_eq!(unanswered.overdue(begin + 4 * PATIENCE, None, true), None, "its user is there");
        assert_eq!(unanswered.next_check(), None);
    }

    #[test]
    fn output_does_not_extend_the_timeout_after_sigterm_and_other_signals_have_none() {
        let (mut unanswered, begin) = (Unanswered::default(), Instant::now());
        for kind in [Signal::SIGUSR1, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGQUIT] {
            assert!(!unanswered.add(kind, begin, None));
        }
        assert_eq!(unanswered.next_check(), None);
        assert!(!unanswered.add(Signal::SIGTERM, begin, None));
        let output = Some(begin + SECOND);
        assert_eq!(unanswered.overdue(begin + PATIENCE, output, true), Some(Signal::SIGTERM));
    }
}
