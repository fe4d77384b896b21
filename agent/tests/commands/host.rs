//! The folders of an agent, its processes, and a mount namespace with chosen devices.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::thread;
use std::time::Duration;

use blixard_agent_api::AgentClient;
use blixard_tests::patience::Patience;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, mknod};
use tempfile::{NamedTempFile, TempDir};

pub const AGENT: &str = env!("CARGO_BIN_EXE_blixard-agent");
const NONE: Option<&str> = None;

/// Waits until `find` returns something.
pub fn until<T>(what: impl Fn() -> String, mut find: impl FnMut() -> Option<T>) -> T {
    let mut patience = Patience::new(Duration::from_secs(20));
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(!patience.is_over(), "{}", what());
        thread::sleep(Duration::from_millis(2));
    }
}

/// A folder with everything that the agent's settings name.
pub struct Host(TempDir);

impl Host {
    pub fn new() -> Self {
        // The path of a socket must be short.
        Self(tempfile::Builder::new().prefix("bxc").tempdir_in("/tmp").unwrap())
    }

    pub fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().into()
    }

    /// Writes a file, and creates its folder.
    pub fn write(&self, name: &str, text: &str) {
        write(&self.path(name), text);
    }

    pub fn command(&self, words: &[&str]) -> Command {
        self.command_of(AGENT, words)
    }

    pub fn command_of(&self, program: &str, words: &[&str]) -> Command {
        let mut command = Command::new(program);
        for name in ["state", "run", "vmm", "init", "netd", "node-lease"] {
            command.arg(format!("--{name}")).arg(self.path(name));
        }
        command.args(["--templates", "0"]).args(words).env_remove("NOTIFY_SOCKET").env_remove("RUST_LOG");
        command
    }

    pub fn run(&self, words: &[&str]) -> Ended {
        Process::start(&mut self.command(words)).wait()
    }

    /// Starts an agent, and waits until it serves requests.
    pub fn serve(&self, options: &[&str]) -> (Process, AgentClient) {
        let agent = Process::start(&mut self.command(options));
        agent.wait_for_log("serving");
        (agent, AgentClient::new(self.path("run/agent.sock")))
    }
}

/// A process that is killed when this is dropped.
pub struct Process {
    pub child: Child,
    output: NamedTempFile,
    log: NamedTempFile,
}

impl Process {
    pub fn start(command: &mut Command) -> Self {
        let (output, log) = (NamedTempFile::new_in("/tmp").unwrap(), NamedTempFile::new_in("/tmp").unwrap());
        let child = command.stdout(output.reopen().unwrap()).stderr(log.reopen().unwrap()).spawn().unwrap();
        Self { child, output, log }
    }

    pub fn wait_for_log(&self, text: &str) {
        let log = || fs::read_to_string(self.log.path()).unwrap();
        until(|| format!("{text:?} is not in the log:\n{}", log()), || log().contains(text).then_some(()));
    }

    pub fn wait(mut self) -> Ended {
        let read = |file: &NamedTempFile| fs::read_to_string(file.path()).unwrap();
        let (log, child) = (&self.log, &mut self.child);
        let status = until(|| format!("it still runs:\n{}", read(log)), || child.try_wait().unwrap());
        Ended { status, output: read(&self.output), log: read(log) }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[derive(Debug)]
pub struct Ended {
    pub status: ExitStatus,
    pub output: String,
    pub log: String,
}

impl Ended {
    #[track_caller]
    pub fn assert_failed(&self, reason: &str) {
        assert!(self.status.code() == Some(1) && self.log.contains(reason), "not {reason:?}: {self:?}");
    }
}

/// Writes a file, and creates its folder.
pub fn write(path: &str, text: &str) {
    fs::create_dir_all(Path::new(path).parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// The mount namespace of a thread and of the processes that it starts.
pub struct Mounts(());

impl Mounts {
    /// Runs `test` where `/dev` has only `null`, `urandom` and these devices. So the agent can neither create
    /// a pool nor load a module. Returns `None` if the test is left out.
    pub fn with_devices<T: Send>(devices: &[&str], test: impl FnOnce(&Self) -> T + Send) -> Option<T> {
        let isolated = || {
            let entered =
                Self::enter(devices).inspect_err(|_| blixard_needs::missing("root with namespaces"));
            entered.ok().map(|mounts| test(&mounts))
        };
        thread::scope(|scope| scope.spawn(isolated).join().unwrap())
    }

    fn enter(devices: &[&str]) -> nix::Result<Self> {
        let paths = [["/dev/null", "/dev/urandom"].as_slice(), devices].concat();
        let nodes: Vec<_> = paths.into_iter().map(|path| (path, fs::metadata(path).unwrap())).collect();
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
        let mounts = Self(());
        mounts.empty(Path::new("/dev"), "1m");
        for (path, node) in nodes {
            let kind = SFlag::from_bits_truncate(node.mode()) & SFlag::S_IFMT;
            mknod(path, kind, Mode::S_IRUSR | Mode::S_IWUSR, node.rdev())?;
        }
        // Some containers can create devices, but cannot open them.
        File::open("/dev/null").map_err(|_| nix::Error::EACCES)?;
        Ok(mounts)
    }

    /// Mounts an empty file system of this size on a folder.
    pub fn empty(&self, folder: &Path, size: &str) {
        let options = format!("size={size}");
        mount(Some("tmpfs"), folder, Some("tmpfs"), MsFlags::empty(), Some(options.as_str())).unwrap();
    }

    /// Shows `file` at `path`.
    pub fn replace(&self, path: &str, file: &str) {
        mount(Some(file), path, NONE, MsFlags::MS_BIND, NONE).unwrap();
    }
}
