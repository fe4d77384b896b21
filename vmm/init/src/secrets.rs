//! Secrets of the workload, as files in memory or as environment variables. The node sends them over an exec
//! stream before the workload starts, and again when one has changed. They are never written to a disk.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_copy::tree::set_access;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::GuestConfig;
use blixard_vmm_api::guest::secret::{FOLDER, SECRETS_WORD, Secret};
use blixard_vmm_api::guest::stack::SecretFile;
use blixard_vmm_api::mask::{Pieces, list, mask};

use crate::console;
use crate::open_folder::path_of;
use crate::stack::Stack;
use crate::workload::{self, Event};

/// Time between two checks whether the guest has to stop while it waits.
const POLL_PAUSE: Duration = Duration::from_millis(200);
/// After this time the console says what the guest waits for.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// Mode of the files, as in Docker: programs of images often change their user before they read them.
const FILE_MODE: u32 = 0o444;
/// Name of a file until it is complete. No secret has a name that begins with a dot.
const UNFINISHED: &str = ".new";
/// Most bytes of replaced values that are still masked. The oldest are forgotten first.
const EARLIER_BYTES_MAX: usize = 1 << 20;

/// Why the workload does not get its secrets.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    /// The folder cannot be mounted.
    #[error("cannot mount {FOLDER} for the secrets")]
    Mount(#[source] io::Error),
    /// A file cannot be written.
    #[error("cannot write the secret {FOLDER}/{0}")]
    Write(String, #[source] io::Error),
    /// The value is binary.
    #[error("the secret for the variable {0} is not UTF-8 text without NUL characters; pass it as a file")]
    NotText(String),
    /// The VMM has not confirmed the values.
    #[error("the VMM did not confirm that it masks the secrets in the log of the console")]
    Mask(#[source] io::Error),
    /// The guest was started without secrets.
    #[error("the workload was started without secrets")]
    Unexpected,
}

/// Asks the VMM to mask this list of values in the log of the console.
type MaskConsole = fn(&[u8]) -> io::Result<()>;

/// The secrets of this guest.
#[derive(Default)]
pub struct Secrets {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Clients wait, because the workload has not started yet.
    holds_clients: bool,
    stage: Stage,
    mask_console: Option<MaskConsole>,
    /// The present values, and then those that they have replaced, the newest first.
    values: Vec<Vec<u8>>,
    /// The index of [`Self::masked`], if it was needed since the values changed.
    index: Option<Arc<Pieces>>,
}

impl State {
    fn remember(&mut self, secrets: &[Secret]) {
        let mut values: Vec<Vec<u8>> = secrets.iter().map(|secret| secret.value.clone()).collect();
        let mut bytes = 0;
        if !self.values.starts_with(&values) {
            self.index = None;
        }
        for earlier in self.values.drain(..) {
            if secrets.iter().all(|secret| secret.value != earlier) {
                bytes += earlier.len();
                values.extend((bytes <= EARLIER_BYTES_MAX).then_some(earlier));
            }
        }
        self.values = values;
    }

    /// The values that are masked. The variables keep their first values, however many have followed.
    fn masked(&self) -> Vec<&[u8]> {
        let mut masked: Vec<&[u8]> = self.values.iter().map(Vec::as_slice).collect();
        if let Stage::Installed(installed) = &self.stage {
            for value in installed.variables.values().map(String::as_bytes) {
                if !masked.contains(&value) {
                    masked.push(value);
                }
            }
        }
        masked
    }

    /// The same values as a list for the VMM. Values that the workload no longer has are optional.
    fn for_console(&self, current: &[Secret]) -> Vec<u8> {
        let mut needed: BTreeSet<&[u8]> = current.iter().map(|secret| secret.value.as_slice()).collect();
        if let Stage::Installed(installed) = &self.stage {
            needed.extend(installed.variables.values().map(String::as_bytes));
        }
        let replaced: Vec<&[u8]> =
            self.masked().into_iter().filter(|value| !needed.contains(value)).collect();
        list::encode(&Vec::from_iter(needed), &replaced)
    }
}

#[derive(Default)]
enum Stage {
    #[default]
    Unexpected,
    Awaited,
    Arrived(Vec<Secret>),
    Installed(Installed),
}

/// Where the files are written. Init keeps the folders open, because the workload may mount others over them.
pub struct Folders {
    /// The one that the workload sees.
    pub usual: File,
    /// The one for files that are mounted one by one.
    pub apart: File,
    /// The names of those files.
    pub mounted: Vec<String>,
    /// Owners and modes.
    pub files: Vec<SecretFile>,
}

struct Installed {
    /// Absent if there are no files.
    folders: Option<Folders>,
    /// What the workload was started with.
    variables: BTreeMap<String, String>,
    events: Sender<Event>,
}

/// Whether the workload has to wait, which the kernel's command line says.
pub fn are_awaited() -> bool {
    crate::cmdline::has(SECRETS_WORD)
}

impl Secrets {
    fn lock(&self) -> MutexGuard<'_, State> {
        ignore_poison(self.state.lock())
    }

    /// Accepts secrets from now on. Clients wait until [`Self::admit_clients`].
    pub fn expect(&self, mask_console: MaskConsole) {
        let mask_console = Some(mask_console);
        *self.lock() = State { holds_clients: true, stage: Stage::Awaited, mask_console, ..State::default() };
    }

    /// Whether the host has not sent the secrets yet.
    pub fn are_missing(&self) -> bool {
        matches!(self.lock().stage, Stage::Awaited)
    }

    /// Releases the clients that wait for the start of the workload.
    pub fn admit_clients(&self) {
        self.lock().holds_clients = false;
        self.changed.notify_all();
    }

    /// Waits up to `limit` until clients are admitted. Returns whether they are.
    pub fn wait_for_admission(&self, limit: Duration) -> bool {
        let waited = self.changed.wait_timeout_while(self.lock(), limit, |state| state.holds_clients);
        !ignore_poison(waited).0.holds_clients
    }

    /// The variables that the workload was started with.
    pub fn variables(&self) -> BTreeMap<String, String> {
        match &self.lock().stage {
            Stage::Installed(installed) => installed.variables.clone(),
            _ => BTreeMap::new(),
        }
    }

    /// Masks the values that the guest has or had in the output of a health check.
    pub fn mask(&self, output: &[u8]) -> Vec<u8> {
        mask(output, self.lock().masked())
    }

    /// The index of the same values, for the output of the workload.
    pub fn index(&self) -> Arc<Pieces> {
        let mut state = self.lock();
        let index = state.index.take().unwrap_or_else(|| Arc::new(Pieces::of(state.masked())));
        Arc::clone(state.index.insert(index))
    }

    /// Takes the current values of all secrets. Returns the indexes of the variables whose values in the
    /// workload are outdated.
    ///
    /// # Errors
    /// See [`SecretsError`].
    pub fn receive(&self, secrets: Vec<Secret>) -> Result<Vec<u8>, SecretsError> {
        let mut state = self.lock();
        state.remember(&secrets);
        if let Some(mask_console) = state.mask_console {
            // After a failure the workload gets no new value, and the node tries again.
            mask_console(&state.for_console(&secrets)).map_err(SecretsError::Mask)?;
        }
        match &state.stage {
            Stage::Unexpected => Err(SecretsError::Unexpected),
            Stage::Installed(installed) => installed.update(&secrets),
            Stage::Awaited | Stage::Arrived(_) => {
                state.stage = Stage::Arrived(secrets);
                self.changed.notify_all();
                Ok(Vec::new())
            }
        }
    }

    /// Waits for the secrets, writes their files, and adds their variables to the workload and its health
    /// check. Returns false if the guest has to stop. The wait has no limit: the node may be down for a long
    /// time.
    ///
    /// # Errors
    /// See [`SecretsError`].
    pub fn wait(
        &self,
        config: &mut GuestConfig,
        stack: &mut Stack,
        events: &Receiver<Event>,
        send: &Sender<Event>,
    ) -> Result<bool, SecretsError> {
        let args = config.workload.as_ref().map_or(&[][..], |workload| &workload.args);
        let is_system = mounts_run(Path::new("/"), args);
        let stops = || matches!(events.try_recv(), Ok(Event::Stop | Event::Down { .. }));
        if !self.install(
            stops,
            |names| stack.add_secrets(names, &config.stack.secrets, is_system),
            send.clone(),
        )? {
            return Ok(false);
        }
        let checks = config.health.iter_mut().map(|check| &mut check.command);
        for command in config.workload.iter_mut().chain(checks) {
            command.env.extend(self.variables());
        }
        Ok(true)
    }

    fn install(
        &self,
        mut stops: impl FnMut() -> bool,
        open_folders: impl FnOnce(&[&str]) -> io::Result<Folders>,
        events: Sender<Event>,
    ) -> Result<bool, SecretsError> {
        let mut quiet_until = Some(Instant::now() + QUIET_TIME);
        let mut state = self.lock();
        let secrets = loop {
            if let Stage::Arrived(secrets) = &mut state.stage {
                break std::mem::take(secrets);
            }
            if stops() {
                return Ok(false);
            }
            if quiet_until.take_if(|end| Instant::now() >= *end).is_some() {
                console::line("the workload waits for its secrets, which the node of this host sends");
            }
            state = ignore_poison(self.changed.wait_timeout(state, POLL_PAUSE)).0;
        };
        let (variables, files): (Vec<_>, Vec<_>) = secrets.iter().partition(|secret| secret.is_variable);
        let variables = variables.into_iter().map(variable).collect::<Result<_, _>>()?;
        let names: Vec<&str> = files.iter().map(|secret| secret.name.as_str()).collect();
        let folders =
            (!names.is_empty()).then(|| open_folders(&names)).transpose().map_err(SecretsError::Mount)?;
        let installed = Installed { folders, variables, events };
        for secret in files {
            installed.write(secret)?;
        }
        state.stage = Stage::Installed(installed);
        Ok(true)
    }
}

fn variable(secret: &Secret) -> Result<(String, String), SecretsError> {
    let text = str::from_utf8(&secret.value).ok().filter(|text| !text.contains('\0'));
    Ok((secret.name.clone(), text.ok_or_else(|| SecretsError::NotText(secret.name.clone()))?.to_owned()))
}

impl Installed {
    /// Replaces the files that have changed. The workload gets their signals after all of them are written.
    fn update(&self, secrets: &[Secret]) -> Result<Vec<u8>, SecretsError> {
        let (mut outdated, mut signals, mut failure) = (Vec::new(), Vec::new(), None);
        for (index, secret) in (0..=u8::MAX).zip(secrets) {
            if secret.is_variable {
                let has = self.variables.get(&secret.name);
                outdated.extend(has.is_none_or(|has| has.as_bytes() != secret.value).then_some(index));
                continue;
            }
            match self.write(secret) {
                Ok(changed) => signals.extend(secret.signal.filter(|_| changed)),
                Err(error) => failure = Some(error),
            }
        }
        signals.sort_unstable();
        signals.dedup();
        for signal in signals {
            // This fails only when init is already ending.
            let _gone = self.events.send(Event::Signal(signal.into()));
        }
        failure.map_or(Ok(outdated), Err)
    }

    /// Replaces a file, atomically unless it is a mount. Returns false if it has this value already.
    fn write(&self, secret: &Secret) -> Result<bool, SecretsError> {
        let write = || {
            let folders = self.folders.as_ref().ok_or(io::ErrorKind::NotFound)?;
            let is_mounted = folders.mounted.contains(&secret.name);
            let folder = path_of(if is_mounted { &folders.apart } else { &folders.usual });
            let (path, unfinished) = (folder.join(&secret.name), folder.join(UNFINISHED));
            let is_file = std::fs::symlink_metadata(&path).is_ok_and(|found| found.is_file());
            if is_file && std::fs::read(&path).is_ok_and(|has| has == secret.value) {
                return Ok(false);
            }
            if is_file && is_mounted {
                return std::fs::write(path, &secret.value).map(|()| true);
            }
            let _usually_missing = std::fs::remove_file(&unfinished);
            let own = folders.files.iter().find(|file| file.name == secret.name).cloned().unwrap_or_default();
            File::options()
                .write(true)
                .create_new(true)
                .mode(0o400)
                .open(&unfinished)?
                .write_all(&secret.value)?;
            set_access(&unfinished, own.uid, own.gid, own.mode.or(Some(FILE_MODE)))?;
            std::fs::rename(unfinished, path)?;
            Ok(true)
        };
        write().map_err(|error: io::Error| SecretsError::Write(secret.name.clone(), error))
    }
}

/// Whether a workload would mount an empty `/run`: systemd does, and so do the scripts of OpenRC and
/// sysvinit. Other programs named `init` need the files and volumes that are there.
fn mounts_run(root: &Path, args: &[String]) -> bool {
    let has_scripts =
        ["sbin/openrc", "etc/init.d/mountkernfs.sh"].iter().any(|path| root.join(path).exists());
    let mounts = |word: &str| {
        let path =
            word.strip_prefix('/').map_or_else(|| root.join("sbin").join(word), |rest| root.join(rest));
        path.ends_with("systemd")
            || std::fs::canonicalize(&path).is_ok_and(|file| file.ends_with("systemd"))
            || (has_scripts && path.ends_with("sbin/init"))
    };
    let mut words = args.iter().flat_map(|argument| argument.split_ascii_whitespace());
    workload::is_init_of_a_system(args) && words.any(mounts)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::sync::mpsc;

    use blixard_vmm_api::guest::frame::{ExecRequest, Frame};
    use blixard_vmm_api::guest::{Command, WorkloadExit};
    use blixard_vmm_api::mask::StreamMask;
    use nix::mount::{MsFlags, mount};

    use super::*;
    use crate::children::tests::children;
    use crate::exec::Executor;
    use crate::exec::tests::{Host, Outcome};

    const DONE: Frame = Frame::Exit(WorkloadExit::Code(0));

    fn awaiting() -> Arc<Executor> {
        let executor = Executor::new(children(), Command::default());
        executor.secrets.expect(|_| Ok(()));
        executor
    }

    /// Sends the file `key`, whose change is signalled, and the variable `PASSWORD`.
    fn send(executor: &Arc<Executor>, file: &[u8], variable: &[u8]) -> Outcome {
        let mut host = Host::of(executor);
        for (name, is_variable, value) in [("key", false, file), ("PASSWORD", true, variable)] {
            let (name, value) = (name.to_owned(), value.to_vec());
            let secret = Secret { name, is_variable, signal: Some(1), is_last: is_variable, value };
            host.send(&Frame::Secret(secret));
        }
        host.finish()
    }

    fn install(executor: &Executor, folder: &Path) -> (Result<bool, SecretsError>, Receiver<Event>) {
        let (send, events) = mpsc::channel();
        let [usual, apart] = [folder; 2].map(|it| File::open(it).unwrap());
        let folders = Folders { usual, apart, mounted: vec![], files: vec![] };
        (executor.secrets.install(|| false, |_| Ok(folders), send), events)
    }

    #[test]
    fn a_command_that_comes_early_waits_for_the_workload_and_has_its_secrets() {
        let (executor, folder) = (awaiting(), tempfile::tempdir().unwrap());
        let script = format!("cat {}/key; echo \" $PASSWORD\"", folder.path().display());
        let command = Command { args: vec!["sh".into(), "-c".into(), script], ..Command::default() };
        let mut early = Host::of(&executor);
        early.send(&Frame::Start(ExecRequest { command, terminal: None, stdin: false }));
        assert_eq!(send(&executor, b"one", b"two").last, DONE);
        assert!(install(&executor, folder.path()).0.unwrap());
        executor.secrets.admit_clients();
        assert_eq!(early.finish().stdout, b"one two\n");
        let mode = std::fs::metadata(folder.path().join("key")).unwrap().mode();
        assert_eq!(mode & 0o777, FILE_MODE);
    }

    #[test]
    fn the_workload_gets_no_value_that_the_host_does_not_mask() {
        let (executor, folder) = (awaiting(), tempfile::tempdir().unwrap());
        executor.secrets.expect(|sent| {
            let values: Vec<_> = list::decode(sent).unwrap().collect();
            if values == [b"new", b"two", b"one"] { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
        });
        send(&executor, b"one", b"two");
        assert!(install(&executor, folder.path()).0.unwrap());
        assert!(matches!(send(&executor, b"new", b"two").last, Frame::Refused(_)));
        assert_eq!(std::fs::read(folder.path().join("key")).unwrap(), b"one");
    }

    #[test]
    fn a_changed_file_is_replaced_and_signalled_once_and_a_changed_variable_is_reported() {
        let (executor, folder) = (awaiting(), tempfile::tempdir().unwrap());
        send(&executor, b"one", b"two");
        let (_, events) = install(&executor, folder.path());
        // A node that has restarted sends the same values again.
        assert_eq!(send(&executor, b"one", b"two"), Outcome { stdout: vec![], stderr: vec![], last: DONE });
        assert!(events.try_recv().is_err());
        assert_eq!(
            send(&executor, b"three", b"four"),
            Outcome { stdout: vec![1], stderr: vec![], last: DONE }
        );
        assert_eq!(std::fs::read(folder.path().join("key")).unwrap(), b"three");
        assert!(matches!(events.try_iter().collect::<Vec<_>>()[..], [Event::Signal(1)]));
        assert_eq!(executor.secrets.variables()["PASSWORD"], "two");
    }

    #[test]
    fn replaced_values_are_masked_up_to_a_limit_and_those_of_variables_always() {
        let (executor, folder) = (awaiting(), tempfile::tempdir().unwrap());
        send(&executor, b"first", b"second");
        let _events = install(&executor, folder.path());
        send(&executor, b"third", b"fourth");
        let masked = || executor.secrets.mask(b"first second third fourth fifth");
        assert_eq!(masked(), b"*** *** *** *** fifth");
        for byte in b'A'..=b'Z' {
            send(&executor, &vec![byte; EARLIER_BYTES_MAX / 20], b"fourth");
        }
        assert_eq!(masked(), b"first *** third *** fifth");
    }

    #[test]
    fn the_index_is_built_again_only_when_a_value_has_changed() {
        let (executor, folder) = (awaiting(), tempfile::tempdir().unwrap());
        send(&executor, b"first", b"second");
        let _events = install(&executor, folder.path());
        let masked = || StreamMask::default().push(&executor.secrets.index(), b"first second third\n");
        assert_eq!(masked(), b"*** *** third\n");
        let before = executor.secrets.index();
        send(&executor, b"first", b"second");
        assert!(Arc::ptr_eq(&before, &executor.secrets.index()));
        send(&executor, b"third", b"second");
        assert_eq!(masked(), b"*** *** ***\n");
    }

    #[test]
    fn a_binary_value_of_a_variable_prevents_the_start_and_is_not_shown() {
        let (executor, folder) = (awaiting(), tempfile::tempdir().unwrap());
        send(&executor, b"one", b"hidden\0");
        let text = install(&executor, folder.path()).0.unwrap_err().to_string();
        assert!(text.contains("PASSWORD") && !text.contains("hidden"), "{text}");
    }

    #[test]
    fn the_folder_is_in_memory_and_keeps_the_files_that_were_there() {
        // In a mount namespace of its own, with an empty `/run`.
        let alone = nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).map_err(io::Error::from);
        let mounted = alone.map(|()| {
            let none = None::<&str>;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            mount(Some("run"), "/run", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            std::fs::create_dir(FOLDER).unwrap();
            std::fs::write(format!("{FOLDER}/copied"), "a").unwrap();
            let config = serde_json::from_str(r#"{"hostname":"a"}"#).unwrap();
            let hidden = crate::mounts::Hidden::open(Path::new("/run/hidden")).unwrap();
            let mut stack = Stack::new(&config, hidden, None, &[], false).unwrap();
            stack.add_secrets(&["key"], &[], true).unwrap();
            stack.show().unwrap();
            let folder = Path::new(FOLDER);
            assert_ne!(folder.metadata().unwrap().dev(), std::fs::metadata("/run").unwrap().dev());
            std::fs::read(format!("{FOLDER}/copied")).unwrap()
        });
        match mounted {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                blixard_needs::missing("root with namespaces");
            }
            mounted => assert_eq!(mounted.unwrap(), b"a"),
        }
    }

    #[test]
    fn run_is_covered_only_for_an_init_that_would_cover_it_itself() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let covers = |script: &str| mounts_run(root, &["sh".into(), "-c".into(), script.into()]);
        std::fs::create_dir(root.join("sbin")).unwrap();
        assert!(!covers("exec /sbin/init"));
        std::fs::write(root.join("systemd"), "").unwrap();
        std::os::unix::fs::symlink("../systemd", root.join("sbin/init")).unwrap();
        assert!(covers("exec /sbin/init"));
        std::fs::remove_file(root.join("sbin/init")).unwrap();
        std::fs::write(root.join("sbin/openrc"), "").unwrap();
        assert!(covers("exec /sbin/init"));
        assert!(!covers("/app/init && exec server"));
    }

    #[test]
    fn a_guest_that_waits_for_secrets_can_be_stopped() {
        let never = |_: &[&str]| Err(io::ErrorKind::Other.into());
        assert!(!awaiting().secrets.install(|| true, never, mpsc::channel().0).unwrap());
    }

    #[test]
    fn a_guest_that_was_started_without_secrets_refuses_them() {
        let executor = Executor::new(children(), Command::default());
        assert!(matches!(send(&executor, b"one", b"two").last, Frame::Refused(_)));
    }
}
