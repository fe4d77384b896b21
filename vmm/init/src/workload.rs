//! Starts the workload, and ends it when the host asks for that.

use std::fs::{File, Permissions};
use std::io::Read;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use blixard_vmm_api::guest::REST;
use blixard_vmm_api::guest::{Command, RESCUE_WORD, WorkloadExit};
use blixard_vmm_api::process_1::needs_process_1;
use blixard_vmm_api::streams::StreamMode;

use crate::children::Children;
use crate::command::{self, NotStarted, SpawnOptions};
use crate::namespace;
use crate::streams::Theirs;

/// Most bytes of an entrypoint script that are searched for the start of an init.
const SCRIPT_MAX: u64 = 64 << 10;
/// How long the workload may take to end after the stop signal, if the host says nothing else.
const STOP_LIMIT: Duration = Duration::from_secs(10);
/// How often the disk is written out while the workload takes its time to end. The host may end the VM at any
/// moment then, as its own limit may be shorter.
const WRITE_OUT: Duration = Duration::from_secs(1);
/// The signal that shuts systemd down (systemd(1)): SIGRTMIN+3. SIGTERM only makes it start again.
const SYSTEMD_STOP: i32 = 37;

/// Events after the start.
#[derive(Debug, Clone, Copy)]
pub enum Event {
    /// The host asks the guest to stop.
    Stop,
    /// A program of the guest asks to power the guest off or to reboot it.
    Down {
        /// Reboot it.
        again: bool,
    },
    /// A program of the guest sent this signal to process 1. It is meant for the workload, which is process 1
    /// in a container.
    Signal(i32),
    /// The workload has ended.
    Ended(WorkloadExit),
}

/// The workload of an image without a command: the first shell that exists.
///
/// # Errors
/// The image has none.
pub fn shell() -> Result<Command, NotStarted> {
    let found = ["/bin/sh", "/bin/bash"].into_iter().find(|path| Path::new(path).exists());
    let reason = "no command was given, and the image has neither /bin/sh nor /bin/bash";
    let shell = found.ok_or_else(|| NotStarted { code: 127, reason: reason.into() })?;
    Ok(Command { args: vec![shell.into()], ..Command::default() })
}

/// The workload for the rescue of a VM without a shell: init's own program, which only waits until it is
/// stopped. `None` if the VM was not started for that.
pub fn placeholder() -> Option<Command> {
    crate::cmdline::has(RESCUE_WORD)
        .then(|| Command { args: REST.map(str::to_owned).into(), ..Command::default() })
}

/// Whether this program was started as a [`placeholder`].
pub fn is_placeholder(args: impl Iterator<Item = String>) -> bool {
    args.eq(REST)
}

/// Whether a workload is the init of a distribution, and not that of s6-overlay.
pub fn is_init_of_a_system(args: &[String]) -> bool {
    let mut words = args.iter().flat_map(|argument| argument.split_ascii_whitespace());
    needs_process_1(args) && !words.any(|word| word == "/init")
}

/// Whether a workload is a script that hands over to s6-overlay with `exec /init`. Other inits do not count:
/// many entrypoints execute systemd only on request, and their usual program must not become process 1.
fn executes_s6(workload: &Command) -> bool {
    let read = || {
        let mut file = File::open(command::file_of(workload)?).ok()?;
        let (mut magic, mut script) = ([0; 2], Vec::new());
        file.read_exact(&mut magic).ok().filter(|()| magic == *b"#!")?;
        file.take(SCRIPT_MAX).read_to_end(&mut script).ok().map(|_| script)
    };
    let is_handover = |line: &str| line.split_ascii_whitespace().take(2).eq(["exec", "/init"]);
    read().is_some_and(|script| String::from_utf8_lossy(&script).lines().any(is_handover))
}

/// Whether a workload has the console as its terminal although it could have pipes.
pub fn keeps_console(Command { args, process, .. }: &Command, mode: StreamMode) -> bool {
    let program = args.first().map_or("", String::as_str);
    // Inits of distributions write to the console themselves and offer a login there. That of s6-overlay
    // writes to its standard output.
    let is_init = is_init_of_a_system(args);
    // A shell without input would end at once. On the console it can be used later.
    let name = Path::new(program).file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_shell = args.len() == 1 && ["sh", "bash", "ash", "dash", "zsh"].contains(&name);
    is_init || (is_shell && mode == StreamMode::Recorded && process.terminal.is_none())
}

/// How the workload ended.
#[derive(Debug, PartialEq, Eq)]
pub enum End {
    /// By itself, or because the guest stops.
    Exit(WorkloadExit),
    /// It has reset its machine, so the guest starts again.
    Restart,
}

/// The running workload.
#[derive(Debug)]
pub struct Workload {
    pid: i32,
    /// The signals that ask it to end.
    stop: Vec<i32>,
    is_process_1: bool,
}

impl Workload {
    /// Starts the workload with these streams, or on the console. `send` gets [`Event::Ended`] when it has
    /// ended.
    ///
    /// # Errors
    /// See [`NotStarted`].
    pub fn start(
        children: &Children,
        workload: &Command,
        streams: Option<Theirs>,
        send: Sender<Event>,
    ) -> Result<Self, NotStarted> {
        let program = workload.args.first().map_or("", String::as_str);
        let is_process_1 = needs_process_1(&workload.args) || executes_s6(workload);
        let spawn = || spawn(children, workload, is_process_1, streams, send);
        let (pid, is_systemd) = if is_process_1 {
            namespace::begin(spawn).map_err(|error| NotStarted {
                code: 126,
                reason: format!("{program}: cannot create a PID namespace: {error}"),
            })??
        } else {
            spawn()?
        };
        if is_process_1 {
            children.follow(pid);
        }
        Ok(Self { pid, stop: vec![stop_signal(workload, is_systemd)], is_process_1 })
    }

    /// An interactive shell ignores SIGTERM, but not SIGHUP.
    pub fn hang_up_too(&mut self) {
        self.stop.push(libc::SIGHUP);
    }

    /// Waits for the end of the workload. Ends it when the host asks for that: with its stop signal, and
    /// after `limit` with SIGKILL.
    pub fn wait(&self, children: &Children, events: &Receiver<Event>, limit: Option<Duration>) -> End {
        let (mut deadline, mut restarts) = (None, false);
        loop {
            let event = match deadline {
                None => events.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(end) => {
                    let left = Instant::saturating_duration_since(&end, Instant::now());
                    events.recv_timeout(left.min(WRITE_OUT))
                }
            };
            match event {
                Ok(Event::Ended(_)) if restarts => return End::Restart,
                // These two signals say that process 1 switched its machine off or reset it (reboot_pid_ns in
                // Linux's kernel/pid_namespace.c).
                Ok(Event::Ended(WorkloadExit::Signal(2))) if self.is_process_1 => {
                    return End::Exit(WorkloadExit::Code(0));
                }
                Ok(Event::Ended(WorkloadExit::Signal(1))) if self.is_process_1 => {
                    // The init of busybox resets its machine on SIGTERM too.
                    let stops = deadline.is_some();
                    return if stops { End::Exit(WorkloadExit::Code(0)) } else { End::Restart };
                }
                Ok(Event::Ended(exit)) => return End::Exit(exit),
                Ok(Event::Signal(signal)) => children.signal(self.pid, signal),
                Ok(Event::Stop) if deadline.is_some() => restarts = false,
                Ok(Event::Down { .. }) if deadline.is_some() => {}
                Ok(event @ (Event::Stop | Event::Down { .. })) => {
                    self.stop.iter().for_each(|signal| children.signal(self.pid, *signal));
                    restarts = matches!(event, Event::Down { again: true });
                    // `limit` is only for requests of the host, which ends a VM itself when its time is over.
                    let limit = limit.filter(|_| matches!(event, Event::Stop)).unwrap_or(STOP_LIMIT);
                    deadline = Some(Instant::now() + limit);
                }
                Err(RecvTimeoutError::Timeout) if deadline.is_some_and(|end| Instant::now() < end) => {
                    nix::unistd::sync();
                }
                Err(RecvTimeoutError::Timeout) => {
                    children.signal(self.pid, libc::SIGKILL);
                    deadline = None;
                }
                // Cannot happen: the closure that reports the end holds a sender.
                Err(RecvTimeoutError::Disconnected) => return End::Exit(WorkloadExit::Signal(9)),
            }
        }
    }
}

fn stop_signal(workload: &Command, is_systemd: bool) -> i32 {
    let usual = if is_systemd { SYSTEMD_STOP } else { libc::SIGTERM };
    workload.stop_signal.map_or(usual, i32::from)
}

/// Returns the process id, and whether the program is systemd.
fn spawn(
    children: &Children,
    workload: &Command,
    is_process_1: bool,
    streams: Option<Theirs>,
    send: Sender<Event>,
) -> Result<(i32, bool), NotStarted> {
    let program = workload.args.first().map_or("", String::as_str);
    let open =
        || File::options().read(true).write(true).custom_flags(libc::O_NOCTTY).open("/dev/console").ok();
    let console = if streams.is_none() { open() } else { None };
    let has_terminal = console.is_some() || streams.as_ref().is_some_and(|streams| streams.is_terminal);
    let terminal =
        has_terminal.then_some(if is_init_of_a_system(&workload.args) { "linux" } else { "xterm" });
    let options = SpawnOptions { terminal, make_directory: true, is_process_1 };
    let (mut command, identity) = command::prepare(workload, options)?;
    // `/sbin/init` is a link to systemd in many images.
    let is_systemd = is_process_1
        && std::fs::canonicalize(command.get_program())
            .is_ok_and(|file| file.file_name().is_some_and(|name| name == "systemd"));
    if is_systemd && !workload.env.contains_key("container") {
        // Tells systemd that others manage devices and kernel (systemd.io/CONTAINER_INTERFACE).
        command.env("container", "blixard");
    }
    match (streams, console) {
        (Some(streams), _) => {
            // Some programs open /dev/stdout for reading too.
            for output in [&streams.stdout, &streams.stderr] {
                let _still_root = std::os::unix::fs::fchown(output, Some(identity.uid), None);
            }
            command.stdin(streams.stdin).stdout(streams.stdout).stderr(streams.stderr);
        }
        (None, Some(console)) => {
            // Lets programs of any user open /dev/stdout and /dev/stderr. If this fails, the descriptors that
            // are already open still work.
            let _still_root = std::os::unix::fs::fchown(&console, Some(identity.uid), None);
            let _still_private = console.set_permissions(Permissions::from_mode(command::TERMINAL_MODE));
            let copy = || console.try_clone().map(Stdio::from).unwrap_or_else(|_| Stdio::null());
            command.stdin(copy()).stdout(copy()).stderr(copy());
        }
        (None, None) => {
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        }
    }
    let on_exit = Box::new(move |exit| {
        // This fails only when init is already ending.
        let _gone = send.send(Event::Ended(exit));
    });
    let pid =
        children.spawn(&mut command, on_exit).map_err(|error| NotStarted::from_spawn(program, &error))?;
    Ok((pid, is_systemd))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::children::tests::children;

    const PATIENCE: Duration = Duration::from_secs(20);

    /// Starts a shell script as a workload, and waits until it has written the file `begun`.
    fn run(script: &str, signal: Option<u8>, limit: Duration, event: Event) -> End {
        let folder = tempfile::tempdir().unwrap();
        let begun = folder.path().join("begun");
        let script = format!("{script}\n: > {0}; while :; do sleep 0.05; done", begun.display());
        let args = ["/bin/sh", "-c", &script].map(str::to_owned).to_vec();
        let command = Command { args, stop_signal: signal, ..Command::default() };
        let (send, events) = mpsc::channel();
        let children = children();
        let on_exit = {
            let send = send.clone();
            Box::new(move |exit| send.send(Event::Ended(exit)).unwrap())
        };
        // Not `Workload::start`, which would take over the console of the machine that runs the tests.
        let options = SpawnOptions { terminal: None, make_directory: false, is_process_1: false };
        let (mut process, _) = command::prepare(&command, options).unwrap();
        let pid = children.spawn(&mut process, on_exit).unwrap();
        let end = Instant::now() + PATIENCE;
        while !begun.exists() {
            assert!(Instant::now() < end, "the script has not begun");
            std::thread::sleep(Duration::from_millis(5));
        }
        send.send(event).unwrap();
        let stop = vec![stop_signal(&command, false)];
        Workload { pid, stop, is_process_1: false }.wait(&children, &events, Some(limit))
    }

    #[test]
    fn a_workload_gets_its_stop_signal_and_sigkill_after_the_grace_period() {
        let script = "trap 'exit 3' INT; trap 'exit 4' TERM";
        let exit = |script, signal, limit| run(script, signal, limit, Event::Stop);
        assert_eq!(exit(script, Some(2), PATIENCE), End::Exit(WorkloadExit::Code(3)));
        assert_eq!(exit(script, None, PATIENCE), End::Exit(WorkloadExit::Code(4)));
        let killed = exit("trap '' TERM", None, Duration::from_millis(50));
        assert_eq!(killed, End::Exit(WorkloadExit::Signal(9)));
    }

    #[test]
    fn inits_and_shells_without_input_keep_the_console() {
        let keeps = |mode, args: &[&str]| {
            let args = args.iter().map(|a| (*a).to_owned()).collect();
            keeps_console(&Command { args, ..Command::default() }, mode)
        };
        for mode in [StreamMode::Recorded, StreamMode::Followed, StreamMode::Connected] {
            assert!(keeps(mode, &["/sbin/init"]) && !keeps(mode, &["/init"]) && !keeps(mode, &["nginx"]));
            assert!(!keeps(mode, &["sh", "-c", "date"]) && !keeps(mode, &["sh", "-c", "exec /init"]));
            assert_eq!(keeps(mode, &["/bin/bash"]), mode == StreamMode::Recorded);
        }
    }

    #[test]
    fn an_entrypoint_script_that_executes_s6_overlay_is_recognised() {
        let folder = tempfile::tempdir().unwrap();
        let (path, place) = (folder.path().join("entrypoint"), folder.path().display().to_string());
        let executes = |program: &str, script: &str| {
            std::fs::write(&path, script).unwrap();
            std::fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
            let env = [("PATH".to_owned(), place.clone())].into();
            executes_s6(&Command {
                args: vec![program.into()],
                env,
                cwd: place.clone(),
                ..Command::default()
            })
        };
        let script = "#!/bin/sh\nmkdir /data\n  exec /init \"$@\"\n";
        for program in [path.to_str().unwrap(), "./entrypoint", "entrypoint"] {
            assert!(executes(program, script), "{program}");
        }
        assert!(!executes("missing", script));
        assert!(!executes("entrypoint", "#!/bin/sh\nif false; then\n  exec /sbin/init\nfi\nexec \"$@\"\n"));
        assert!(!executes("entrypoint", "#!/bin/sh\n# exec /init\nexec git init\n"));
        assert!(!executes("entrypoint", "no script\nexec /init\n"));
    }

    #[test]
    fn a_reboot_sends_the_stop_signal_to_the_workload_and_restarts_the_guest() {
        let end = |again| run("trap 'exit 3' INT", Some(2), PATIENCE, Event::Down { again });
        assert_eq!(end(true), End::Restart);
        assert_eq!(end(false), End::Exit(WorkloadExit::Code(3)));
    }

    #[test]
    fn a_signal_to_process_1_reaches_the_workload() {
        let end = run("trap 'exit 5' USR1", None, PATIENCE, Event::Signal(libc::SIGUSR1));
        assert_eq!(end, End::Exit(WorkloadExit::Code(5)));
    }
}
