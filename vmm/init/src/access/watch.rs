//! Reports the changes in a folder, with inotify(7).

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use blixard_copy::operation::{Answer, Change, ChangeKind, Failure, FailureKind, Watch};
use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags as Flags, InitFlags, Inotify, InotifyEvent, WatchDescriptor};

use super::answers::{Answers, at, refused};
use super::entries::Describer;
use super::paths::resolve;
use crate::sys;

/// The events that are reported.
const KINDS: [(Flags, ChangeKind); 8] = [
    (Flags::IN_CREATE, ChangeKind::Created),
    (Flags::IN_MOVED_TO, ChangeKind::Created),
    (Flags::IN_MODIFY, ChangeKind::Written),
    (Flags::IN_DELETE, ChangeKind::Removed),
    (Flags::IN_DELETE_SELF, ChangeKind::Removed),
    (Flags::IN_MOVED_FROM, ChangeKind::Renamed),
    (Flags::IN_MOVE_SELF, ChangeKind::Renamed),
    (Flags::IN_ATTRIB, ChangeKind::Attributes),
];
/// File systems that other machines can change: NFS, SMB in three versions, and FUSE with virtio-fs.
const NETWORK_FILE_SYSTEMS: [i128; 5] = [0x6969, 0x517b, 0xfe53_4d42, 0xff53_4d42, 0x6573_5546];

/// Takes each change.
pub type Report<'a> = dyn FnMut(Change) -> Result<(), Failure> + 'a;

/// A watched folder.
pub struct Watched {
    inotify: Inotify,
    top: PathBuf,
    recursive: bool,
    describer: Option<Describer>,
    /// The paths of the watched folders within `top`.
    folders: BTreeMap<WatchDescriptor, PathBuf>,
}

/// Answers with the changes until the client is gone.
pub fn follow(wanted: &Watch, answers: &mut Answers) -> Result<(), Failure> {
    let mut watched = Watched::begin(wanted)?;
    answers.send(&Answer::Ready)?;
    loop {
        sys::poll(&[(watched.descriptor(), libc::POLLIN)], None);
        watched.read(&mut |change| answers.add(&Answer::Change(change)))?;
        answers.flush()?;
    }
}

impl Watched {
    /// Begins to watch.
    pub fn begin(wanted: &Watch) -> Result<Self, Failure> {
        let top = resolve(&wanted.path)?;
        let system = rustix::fs::statfs(&top).map_err(|error| at("watch", &top)(error.into()))?;
        if wanted.needs_all_changes && NETWORK_FILE_SYSTEMS.contains(&i128::from(system.f_type)) {
            let why = "it is on a network file system, where the changes of other machines are not reported";
            return Err(refused(FailureKind::Invalid, "watch", &top, why));
        }
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC);
        let inotify = inotify.map_err(|error| not_watched(&top, error))?;
        let describer = wanted.describes.then(Describer::new);
        let mut watched =
            Self { inotify, top, recursive: wanted.recursive, describer, folders: BTreeMap::new() };
        watched.add(PathBuf::new(), None)?;
        Ok(watched)
    }

    /// Becomes readable when there are changes.
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.inotify.as_fd()
    }

    /// Reports some of the changes that have happened. Returns false if there were none.
    pub fn read(&mut self, report: &mut Report<'_>) -> Result<bool, Failure> {
        match self.inotify.read_events() {
            Ok(events) => events.into_iter().try_for_each(|event| self.take(event, report)).map(|()| true),
            Err(Errno::EAGAIN | Errno::EINTR) => Ok(false),
            Err(error) => Err(not_watched(&self.top, error)),
        }
    }

    fn take(&mut self, event: InotifyEvent, report: &mut Report<'_>) -> Result<(), Failure> {
        if event.mask.contains(Flags::IN_Q_OVERFLOW) {
            let why = "files changed faster than the client read, and changes were lost";
            return Err(refused(FailureKind::Limit, "watch", &self.top, why));
        }
        if event.mask.contains(Flags::IN_IGNORED) {
            self.folders.remove(&event.wd);
        }
        let kind = KINDS.iter().find(|(flag, _)| event.mask.contains(*flag)).map(|(_, kind)| *kind);
        let (Some(folder), Some(kind)) = (self.folders.get(&event.wd), kind) else { return Ok(()) };
        let name = match event.name {
            Some(name) => folder.join(name),
            None if folder.is_empty() => return report(self.change(kind, Path::new("."))),
            // The folder above reports the same.
            None => return Ok(()),
        };
        report(self.change(kind, &name))?;
        if self.recursive && event.mask.contains(Flags::IN_ISDIR) {
            match kind {
                ChangeKind::Created if event.mask.contains(Flags::IN_CREATE) => {
                    self.add(name, Some(report))?
                }
                ChangeKind::Created => self.add(name, None)?,
                ChangeKind::Renamed => self.forget(&name),
                _ => {}
            }
        }
        Ok(())
    }

    fn change(&self, kind: ChangeKind, name: &Path) -> Change {
        let exists = !matches!(kind, ChangeKind::Removed | ChangeKind::Renamed);
        let describer = self.describer.as_ref().filter(|_| exists);
        let path: PathBuf = self.top.join(name).components().collect();
        let entry = describer.and_then(|describer| describer.entry(&path).ok());
        Change { kind, name: name.to_string_lossy().into(), entry }
    }

    /// Watches a folder, and those below it if that is wanted. A new folder may get files before it is
    /// watched. `report` gets these.
    fn add(&mut self, first: PathBuf, mut report: Option<&mut Report<'_>>) -> Result<(), Failure> {
        let events = KINDS.iter().fold(Flags::IN_ONLYDIR, |all, (flag, _)| all | *flag);
        let mut waiting = vec![first];
        while let Some(folder) = waiting.pop() {
            let is_top = folder.is_empty();
            let path = if is_top { self.top.clone() } else { self.top.join(&folder) };
            let flags = if is_top { events } else { events | Flags::IN_DONT_FOLLOW };
            match self.inotify.add_watch(&path, flags) {
                Ok(descriptor) => self.folders.insert(descriptor, folder.clone()),
                Err(Errno::ENOENT | Errno::ENOTDIR | Errno::EACCES) if !is_top => continue,
                Err(error) => return Err(not_watched(&path, error)),
            };
            if !self.recursive {
                break;
            }
            for entry in fs::read_dir(&path).into_iter().flatten().flatten() {
                let name = folder.join(entry.file_name());
                if let Some(report) = &mut report {
                    report(self.change(ChangeKind::Created, &name))?;
                    if entry.metadata().is_ok_and(|found| found.is_file() && found.len() > 0) {
                        report(self.change(ChangeKind::Written, &name))?;
                    }
                }
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    waiting.push(name);
                }
            }
        }
        Ok(())
    }

    /// Stops watching a folder that has lost its name, and those below it.
    fn forget(&mut self, name: &Path) {
        self.folders.retain(|descriptor, folder| {
            let stays = !folder.starts_with(name);
            if !stays {
                let _removed_already = self.inotify.rm_watch(*descriptor);
            }
            stays
        });
    }
}

fn not_watched(path: &Path, error: Errno) -> Failure {
    let limit = match error {
        Errno::ENOSPC => "the user watches too many folders (sysctl fs.inotify.max_user_watches)",
        Errno::EMFILE => "the user has too many watchers (sysctl fs.inotify.max_user_instances)",
        _ => return at("watch", path)(error.into()),
    };
    refused(FailureKind::Limit, "watch", path, limit)
}
