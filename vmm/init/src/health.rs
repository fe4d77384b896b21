//! Health checks: repeats a command or a probe, and reports when the health of the workload changes.
//!
//! Only one check runs at a time, only the end of its output is kept, and its whole process group is killed
//! after the timeout. When a check has ended, init does not wait for the end of its output, because a process
//! that it left behind may hold the pipe open forever.

use std::fs::File;
use std::io::{self, PipeReader, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::health::{Health, HealthCheck, HealthState, OUTPUT_MAX, START_INTERVAL_MS_DEFAULT};
use libc::{POLLHUP, POLLIN};

use crate::children::Children;
use crate::command::{self, NotStarted, SpawnOptions};
use crate::link::set_nonblocking;
use crate::{probe, sys};

/// How long a killed check may take to end. While one hangs in the kernel, no other is started, and each
/// interval counts as one more failure.
const KILL_LIMIT: Duration = Duration::from_secs(2);
/// How long a failed check waits to see whether the checks are being closed.
const CLOSING: Duration = Duration::from_millis(100);
/// Most bytes of one read.
const CHUNK: usize = 4096;

/// The checks of a guest, until they are closed.
pub struct Checks {
    closed: Mutex<bool>,
    changed: Condvar,
}

impl Checks {
    /// Starts the checks. `report` is called with each change of the health. `mask` hides secrets in the
    /// output of a check.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        check: HealthCheck,
        children: Arc<Children>,
        mask: impl Fn(&[u8]) -> Vec<u8> + Send + 'static,
        report: impl Fn(Health) + Send + 'static,
    ) -> io::Result<Arc<Self>> {
        let checks = Arc::new(Self { closed: Mutex::new(false), changed: Condvar::new() });
        let keeper = Arc::clone(&checks);
        let begin = Instant::now();
        report(Health::starting());
        std::thread::Builder::new()
            .name("health".into())
            .spawn(move || keeper.repeat(&check, begin, &children, &mask, &report))?;
        Ok(checks)
    }

    /// Starts no further checks, and ignores the result of a running one.
    pub fn close(&self) {
        *self.lock() = true;
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, bool> {
        ignore_poison(self.closed.lock())
    }

    fn repeat(
        &self,
        check: &HealthCheck,
        begin: Instant,
        children: &Children,
        mask: &dyn Fn(&[u8]) -> Vec<u8>,
        report: &dyn Fn(Health),
    ) {
        let mut tracker = HealthTracker::new(check, begin);
        let mut hangs: Option<PipeReader> = None;
        loop {
            let interval = tracker.pause(check, Instant::now());
            let open = self.changed.wait_timeout_while(self.lock(), interval, |closed| !*closed);
            if *ignore_poison(open).0 {
                return;
            }
            let begun = Instant::now();
            let result = match hangs.take().filter(|ended| !has_ended(ended, Duration::ZERO)) {
                Some(ended) => {
                    hangs = Some(ended);
                    CheckResult::failed("the previous check was killed but has not ended".into())
                }
                None => self.once(check, children, &mut hangs),
            };
            // The shutdown ends running checks too, which says nothing about the workload. The end of the
            // workload fails its check as well, a moment before the checks are closed.
            let wait = if result.success { Duration::ZERO } else { CLOSING };
            let closed = self.changed.wait_timeout_while(self.lock(), wait, |closed| !*closed);
            if *ignore_poison(closed).0 {
                return;
            }
            if let Some(state) = tracker.record(result.success, begun) {
                report(Health { state, output: result.text(mask) });
            }
        }
    }

    /// Runs one check. If it was killed but has not ended, `hangs` keeps the pipe that reports its end.
    fn once(&self, check: &HealthCheck, children: &Children, hangs: &mut Option<PipeReader>) -> CheckResult {
        let limit = Duration::from_millis(check.timeout_ms);
        if let Some(target) = &check.probe {
            let result = probe::run(target, limit);
            return CheckResult {
                success: result.is_ok(),
                ..CheckResult::failed(result.err().unwrap_or_default())
            };
        }
        match self.begin(check, children) {
            Ok(Some(running)) => running.watch(limit, children, hangs),
            // The checks were closed in the meantime, so the result is not used.
            Ok(None) => CheckResult::failed(String::new()),
            Err(reason) => CheckResult::failed(reason.to_string()),
        }
    }

    fn begin(&self, check: &HealthCheck, children: &Children) -> Result<Option<Running>, NotStarted> {
        let program = check.command.args.first().map_or("", String::as_str);
        let internal = |error: io::Error| NotStarted { code: 126, reason: format!("{program}: {error}") };
        children.join_workload().map_err(internal)?;
        let options = SpawnOptions { terminal: None, make_directory: false, is_process_1: false };
        let (mut command, _identity) = command::prepare(&check.command, options)?;
        let (output, write) = command::pipe().map_err(internal)?;
        set_nonblocking(&output).map_err(internal)?;
        let both = write.try_clone().map_err(internal)?;
        command.stdin(Stdio::null()).stdout(Stdio::from(write)).stderr(Stdio::from(both));
        let (ended, ends) = io::pipe().map_err(internal)?;
        let (send, exit) = mpsc::channel();
        let on_exit = Box::new(move |how| {
            // Nothing waits for a check that was abandoned.
            let _gone = send.send(how);
            drop(ends);
        });
        // Start the check under this lock: after `close`, each check that was started is among the children.
        let closed = self.lock();
        if *closed {
            return Ok(None);
        }
        let started = children.spawn(&mut command, on_exit);
        drop(closed);
        let pid = started.map_err(|error| NotStarted::from_spawn(program, &error))?;
        Ok(Some(Running { pid, output: File::from(OwnedFd::from(output)), ended, exit }))
    }
}

/// The result of one check.
struct CheckResult {
    success: bool,
    output: Tail,
    /// What init adds to the output; empty after a success.
    note: String,
}

impl CheckResult {
    fn failed(note: String) -> Self {
        Self { success: false, output: Tail::default(), note }
    }

    /// The output is masked without the note, because a killed check may end in the middle of a value.
    fn text(&self, mask: &dyn Fn(&[u8]) -> Vec<u8>) -> String {
        let mut bytes = mask(&self.output.0);
        if bytes.last().is_some_and(|last| *last != b'\n') {
            bytes.push(b'\n');
        }
        bytes.extend_from_slice(self.note.as_bytes());
        String::from_utf8_lossy(&bytes).trim_end().to_owned()
    }
}

/// A running check.
struct Running {
    pid: i32,
    output: File,
    /// Becomes readable when it has ended.
    ended: PipeReader,
    exit: mpsc::Receiver<WorkloadExit>,
}

impl Running {
    fn watch(mut self, limit: Duration, children: &Children, hangs: &mut Option<PipeReader>) -> CheckResult {
        let deadline = Instant::now() + limit;
        let mut tail = Tail::default();
        let mut open = true;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let output = if open { POLLIN } else { 0 };
            let ready = sys::poll(&[(self.ended.as_fd(), POLLIN), (self.output.as_fd(), output)], Some(left));
            let ended = ready.first().is_some_and(|events| *events != 0);
            if ready.get(1).is_some_and(|events| *events & (POLLIN | POLLHUP) != 0) && open {
                open = tail.read(&mut self.output);
            } else if !open && !ended {
                // Its output is closed, which poll would report again and again. Wait for its end alone.
                has_ended(&self.ended, left);
            }
            if ended {
                return self.done(tail);
            }
        }
        children.signal_group(self.pid, libc::SIGKILL);
        if !has_ended(&self.ended, KILL_LIMIT) {
            *hangs = Some(self.ended);
        }
        CheckResult { success: false, output: tail, note: format!("no end within {} ms", limit.as_millis()) }
    }

    fn done(mut self, mut tail: Tail) -> CheckResult {
        // All of its own output is in the pipe. Do not wait for what other processes write after it.
        let mut left = sys::readable_bytes(self.output.as_fd()).unwrap_or(0);
        while left > 0 && tail.read(&mut self.output) {
            left = left.saturating_sub(CHUNK);
        }
        let exit = self.exit.try_recv().unwrap_or(WorkloadExit::Signal(9));
        let note = match exit {
            WorkloadExit::Code(0) => String::new(),
            WorkloadExit::Code(code) | WorkloadExit::NotStarted(code) => format!("exit code {code}"),
            WorkloadExit::Signal(signal) => format!("ended by signal {signal}"),
        };
        CheckResult { success: exit == WorkloadExit::Code(0), output: tail, note }
    }
}

fn has_ended(ended: &PipeReader, limit: Duration) -> bool {
    sys::poll(&[(ended.as_fd(), POLLIN)], Some(limit)).first().is_some_and(|events| *events != 0)
}

/// The last bytes of an output.
#[derive(Default)]
struct Tail(Vec<u8>);

impl Tail {
    /// Reads once; false if nothing more will come.
    fn read(&mut self, from: &mut File) -> bool {
        let mut chunk = [0; CHUNK];
        match from.read(&mut chunk) {
            Ok(0) => false,
            Ok(count) => {
                self.0.extend_from_slice(chunk.get(..count).unwrap_or_default());
                let over = self.0.len().saturating_sub(OUTPUT_MAX);
                self.0.drain(..over);
                true
            }
            Err(error) => crate::link::is_transient(&error),
        }
    }
}

/// Derives the health from successes and failures, without I/O.
struct HealthTracker {
    state: HealthState,
    failures: u32,
    retries: u32,
    counts_from: Instant,
}

impl HealthTracker {
    fn new(check: &HealthCheck, begin: Instant) -> Self {
        let counts_from = begin + Duration::from_millis(check.start_period_ms);
        Self { state: HealthState::Starting, failures: 0, retries: check.retries, counts_from }
    }

    /// The pause before the next check. As in Docker, a check runs at the end of the start period.
    fn pause(&self, check: &HealthCheck, now: Instant) -> Duration {
        let left = self.counts_from.saturating_duration_since(now);
        if self.state != HealthState::Starting || left.is_zero() {
            return Duration::from_millis(check.interval_ms);
        }
        let usual = START_INTERVAL_MS_DEFAULT.min(check.interval_ms);
        Duration::from_millis(check.start_interval_ms.unwrap_or(usual)).min(left)
    }

    /// Takes the result of a check that started at `begun`. Returns the state if it has changed.
    fn record(&mut self, success: bool, begun: Instant) -> Option<HealthState> {
        let before = self.state;
        if success {
            self.failures = 0;
            self.state = HealthState::Healthy;
        } else if before != HealthState::Starting || begun >= self.counts_from {
            self.failures = self.failures.saturating_add(1);
            if self.failures >= self.retries {
                self.state = HealthState::Unhealthy;
            }
        }
        (self.state != before).then_some(self.state)
    }
}

#[cfg(test)]
mod tests {
    use blixard_vmm_api::guest::Command;

    use super::*;
    use crate::children::tests::children;

    const LIMIT: Duration = Duration::from_secs(20);
    const SECRET: &str = "value-of-a-secret";

    fn check(script: &str) -> HealthCheck {
        let args = ["/bin/sh", "-c", script].map(str::to_owned).into();
        HealthCheck {
            command: Command { args, ..Command::default() },
            probe: None,
            interval_ms: 20,
            timeout_ms: 10_000,
            retries: 2,
            start_period_ms: 0,
            start_interval_ms: None,
        }
    }

    fn start(check: HealthCheck) -> (Arc<Checks>, mpsc::Receiver<Health>) {
        let (send, reports) = mpsc::channel();
        let report = move |health| drop(send.send(health));
        let mask = |output: &[u8]| blixard_vmm_api::mask::mask(output, [SECRET.as_bytes()]);
        let checks = Checks::start(check, children(), mask, report).unwrap();
        assert_eq!(reports.recv_timeout(LIMIT).unwrap(), Health::starting());
        (checks, reports)
    }

    fn states(retries: u32, start_period_ms: u64, results: &[(u64, bool)]) -> Vec<HealthState> {
        let begin = Instant::now();
        let check = HealthCheck { retries, start_period_ms, ..check("true") };
        let mut tracker = HealthTracker::new(&check, begin);
        let at = |ms| begin + Duration::from_millis(ms);
        results.iter().filter_map(|(ms, success)| tracker.record(*success, at(*ms))).collect()
    }

    #[test]
    fn consecutive_failures_are_counted_and_a_success_resets_the_count() {
        use HealthState::{Healthy, Unhealthy};
        let row = |text: &str| text.bytes().map(|b| (0, b == b'+')).collect::<Vec<_>>();
        assert_eq!(states(3, 0, &row("--+--+--")), [Healthy]);
        assert_eq!(states(3, 0, &row("---")), [Unhealthy]);
        assert_eq!(states(3, 0, &row("+--- --+-")), [Healthy, Unhealthy, Healthy]);
    }

    #[test]
    fn in_the_start_period_failures_do_not_count_until_the_first_success() {
        use HealthState::{Healthy, Unhealthy};
        assert_eq!(states(1, 100, &[(10, false), (99, false)]), []);
        assert_eq!(states(1, 100, &[(10, false), (100, false)]), [Unhealthy]);
        assert_eq!(states(1, 100, &[(10, true), (20, false)]), [Healthy, Unhealthy]);
    }

    #[test]
    fn the_start_interval_applies_until_the_first_success_or_the_end_of_the_start_period() {
        let (begin, seconds) = (Instant::now(), Duration::from_secs);
        let usual = HealthCheck { interval_ms: 3_600_000, start_period_ms: 60_000, ..check("true") };
        let own = HealthCheck { start_interval_ms: Some(2000), ..usual.clone() };
        let mut tracker = HealthTracker::new(&usual, begin);
        assert_eq!([0, 57, 60].map(|at| tracker.pause(&usual, begin + seconds(at)).as_secs()), [5, 3, 3600]);
        assert_eq!(tracker.pause(&own, begin), seconds(2));
        tracker.record(true, begin);
        assert_eq!(tracker.pause(&own, begin), seconds(3600));
    }

    #[test]
    fn only_changes_of_health_are_reported_with_the_last_output() {
        let folder = tempfile::tempdir().unwrap();
        let flag = folder.path().join("ill");
        let script = format!("echo looked; test ! -e {0} || {{ echo ill >&2; exit 3; }}", flag.display());
        let (checks, reports) = start(check(&script));
        let healthy = reports.recv_timeout(LIMIT).unwrap();
        assert_eq!((healthy.state, healthy.output.as_str()), (HealthState::Healthy, "looked"));
        std::fs::write(&flag, "").unwrap();
        let ill = reports.recv_timeout(LIMIT).unwrap();
        assert_eq!((ill.state, ill.output.as_str()), (HealthState::Unhealthy, "looked\nill\nexit code 3"));
        std::fs::remove_file(&flag).unwrap();
        assert_eq!(reports.recv_timeout(LIMIT).unwrap().state, HealthState::Healthy);
        checks.close();
    }

    #[test]
    fn a_secret_is_masked_in_the_output_also_where_that_is_cut() {
        // Of the first value only the last 6 bytes are kept.
        let dots = ".".repeat(OUTPUT_MAX - 6 - SECRET.len() - ".value".len());
        let (checks, reports) = start(check(&format!("printf %s {SECRET}{dots}{SECRET}.value; exit 1")));
        let ill = reports.recv_timeout(LIMIT).unwrap();
        checks.close();
        assert_eq!(ill.output, format!("***{dots}***.***\nexit code 1"));
    }

    #[test]
    fn a_check_that_times_out_is_killed_with_all_its_processes() {
        let folder = tempfile::tempdir().unwrap();
        let pids = folder.path().join("pids");
        let script = format!("echo begun; sleep 1000 & echo $! >> {0}; wait", pids.display());
        let (checks, reports) = start(HealthCheck { timeout_ms: 2000, retries: 1, ..check(&script) });
        let ill = reports.recv_timeout(LIMIT).unwrap();
        assert_eq!(
            (ill.state, ill.output.as_str()),
            (HealthState::Unhealthy, "begun\nno end within 2000 ms")
        );
        checks.close();
        let first = std::fs::read_to_string(&pids).unwrap();
        let pid: i32 = first.lines().next().unwrap().parse().unwrap();
        // Killed with its group; its new parent may take a moment to reap it.
        let gone =
            || std::fs::read_to_string(format!("/proc/{pid}/stat")).map_or(true, |s| s.contains(") Z "));
        let end = Instant::now() + LIMIT;
        while !gone() {
            assert!(Instant::now() < end, "process {pid} of a killed check is still there");
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_check_that_the_shutdown_interrupts_reports_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pid");
        let script = format!("echo $$ > {0}.new; mv {0}.new {0}; exec sleep 1000", file.display());
        let (checks, reports) = start(HealthCheck { timeout_ms: 60_000, retries: 1, ..check(&script) });
        let end = Instant::now() + LIMIT;
        let pid = loop {
            assert!(Instant::now() < end, "the check has not begun");
            if let Ok(pid) = std::fs::read_to_string(&file) {
                break pid.trim().parse().unwrap();
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        checks.close();
        sys::kill(pid, libc::SIGTERM).unwrap();
        assert_eq!(reports.recv_timeout(LIMIT), Err(mpsc::RecvTimeoutError::Disconnected));
    }

    #[test]
    fn neither_much_output_nor_a_child_that_keeps_the_pipe_open_delays_a_check() {
        let script = "head -c 3000000 /dev/zero | tr '\\0' x; sleep 5 & echo end";
        let (checks, reports) = start(check(script));
        let healthy = reports.recv_timeout(LIMIT).unwrap();
        checks.close();
        assert!(healthy.state == HealthState::Healthy && healthy.output.ends_with("xxxend"));
        assert!(healthy.output.len() <= OUTPUT_MAX);
    }

    #[test]
    fn a_check_that_cannot_be_started_fails_and_says_why() {
        let mut missing = check("");
        missing.command.args = vec!["/no/such/check".into()];
        let (checks, reports) = start(missing);
        let ill = reports.recv_timeout(LIMIT).unwrap();
        checks.close();
        assert!(ill.state == HealthState::Unhealthy && ill.output.contains("/no/such/check"), "{ill:?}");
    }
}
