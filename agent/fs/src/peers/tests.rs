//! Several daemons in one process, on real files. The scenarios `locks::` add the guest's kernel and init.

use std::ffi::CString;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use blixard_vmm_api::share_link::Step;
use nix::fcntl::{FcntlArg, fcntl};
use virtiofsd::filesystem::FileSystem;
use virtiofsd::fuse::ROOT_ID;

use super::*;
use crate::files::daemon;

struct Guest {
    files: Files,
    peers: Peers,
}

impl Guest {
    fn new() -> Self {
        std::env::set_current_dir("/proc/self/fd").unwrap();
        let files = Files::new(1000, None).unwrap();
        files.host.init(FsOptions::empty()).unwrap();
        Self { files, peers: Peers::new().unwrap() }
    }

    fn find(&mut self, path: &Path) -> u64 {
        path.canonicalize().unwrap().iter().skip(1).fold(ROOT_ID, |folder, name| {
            let place = (folder, CString::new(name.as_encoded_bytes()).unwrap());
            let entry = changes::look_up(&self.files, &place).unwrap();
            self.peers.found(&self.files, folder, &place.1, entry.inode, &entry.attr);
            entry.inode
        })
    }

    /// Opens a file for a new owner, who wants all of it for itself.
    fn open(&mut self, path: &Path, flags: i32) -> Wish {
        let node = self.find(path);
        let handle = self.files.host.open(daemon(), node, false, flags.cast_unsigned()).unwrap().0.unwrap();
        let lock = Lock { owner: handle, handle, process: 7, first: 0, last: END, is_exclusive: true };
        Wish { node, lock, is_flock: false, is_memory: false }
    }

    /// The number of the error.
    fn take(&mut self, wish: Wish) -> Result<(), i32> {
        self.peers.mount.locks.take(&self.files, &wish).map_err(|error| error.raw_os_error().unwrap())
    }

    fn give_up(&mut self, wish: Wish) {
        self.peers.mount.locks.give_up(&self.files, &wish).unwrap();
    }

    fn wait(&mut self, ticket: Ticket, wish: Wish) -> Result<(), i32> {
        let (mount, waiter) = (&mut self.peers.mount, Waiter { request: ticket, thread: 1 });
        mount.waiting.add(&mount.locks, ticket, waiter, wish).map_err(|error| error.raw_os_error().unwrap())
    }

    fn answered(&mut self) -> Vec<Ticket> {
        self.peers.mount.retry(&self.files);
        self.peers.mount.advance(&self.files);
        self.peers.answers().into_iter().map(|(ticket, _)| ticket).collect()
    }

    /// What init would get for the names in one folder.
    fn changes(&mut self, folder: &Path) -> Vec<(String, Vec<Step>)> {
        let (caches, folder) = (&mut self.peers.mount.caches, folder.file_name().unwrap().to_str().unwrap());
        caches.collect();
        let mut all = caches.changes.take(&self.files, &caches.names, usize::MAX);
        all.retain(|change| change.folder.ends_with(format!("{folder}/.").as_bytes()));
        all.into_iter().map(|change| (String::from_utf8(change.name).unwrap(), change.steps)).collect()
    }

    /// `None` if this machine has no fanotify for the folder.
    fn following(folder: &Path) -> Option<Self> {
        let mut guest = Self::new();
        let node = guest.find(folder);
        guest.peers.follow(&guest.files).unwrap();
        if !guest.peers.mount.caches.is_followed(node) {
            blixard_needs::missing("fanotify for temporary files");
            return None;
        }
        guest.changes(folder);
        guest.peers.mount.caches.unfollowed_until = None;
        Some(guest)
    }
}

fn part(wish: Wish, first: u64, last: u64, is_exclusive: bool) -> Wish {
    Wish { lock: Lock { first, last, is_exclusive, ..wish.lock }, ..wish }
}

fn sh(folder: &Path, script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).current_dir(folder).status().unwrap().success());
}

#[test]
fn guests_and_the_host_exclude_each_other_with_both_kinds_of_lock() {
    let (file, mut a, mut b) = (tempfile::NamedTempFile::new().unwrap(), Guest::new(), Guest::new());
    let (of_a, of_b) = (a.open(file.path(), libc::O_RDWR), b.open(file.path(), libc::O_WRONLY));
    let all = libc::flock { l_type: 1, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    a.take(of_a).unwrap();
    assert_eq!(b.take(of_b), Err(libc::EAGAIN));
    assert!(fcntl(file.as_file(), FcntlArg::F_SETLK(&all)).is_err());
    a.peers.mount.locks.closed(of_a.node, of_a.lock.owner);
    b.take(of_b).unwrap();

    let (of_a, of_b) = (Wish { is_flock: true, ..of_a }, Wish { is_flock: true, ..of_b });
    a.take(of_a).unwrap();
    assert!(b.take(of_b) == Err(libc::EAGAIN) && file.as_file().try_lock().is_err());
    b.wait(1, of_b).unwrap();
    assert!(b.answered().is_empty());
    b.peers.mount.caches.unfollowed_until = None;
    a.peers.mount.locks.released(&a.files, of_a.node, of_a.lock.handle);
    assert_eq!(b.answered(), [1]);
    assert!(file.as_file().try_lock().is_err());
}

/// The host's kernel is the judge: each owner of the guest has a description of a second file.
#[test]
fn random_requests_have_the_results_that_linux_gives() {
    let (file, twin) = (tempfile::NamedTempFile::new().unwrap(), tempfile::NamedTempFile::new().unwrap());
    let mut guest = Guest::new();
    let modes = [libc::O_RDONLY, libc::O_RDWR, libc::O_RDWR];
    let owners = modes.map(|mode| (guest.open(file.path(), mode), twin.reopen().unwrap()));
    let mut state = 92u64;
    let mut random = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below
    };
    for _ in 0..3000 {
        let index = usize::try_from(random(3)).unwrap();
        let (first, is_exclusive) = (random(8), index > 0 && random(2) == 0);
        let last = if random(4) == 0 { END } else { first + random(4) };
        let (wish, judge) = (part(owners[index].0, first, last, is_exclusive), &owners[index].1);
        if random(2) == 0 {
            guest.give_up(wish);
            host_lock::set(judge, libc::F_UNLCK, first, last).unwrap();
        } else {
            let expected = host_lock::set(judge, host_lock::kind(is_exclusive), first, last);
            assert_eq!(guest.take(wish), expected.map_err(|error| error.raw_os_error().unwrap()));
        }
        for byte in 0..12 {
            let seen = |file| host_lock::conflict(file, libc::F_WRLCK, byte, byte).unwrap();
            let kind = |file| seen(file).map(|held| held.is_exclusive);
            assert_eq!(kind(file.as_file()), kind(twin.as_file()));
            if let Some(expected) = seen(twin.as_file()).filter(|held| held.is_exclusive) {
                let stranger = Wish { lock: Lock { owner: u64::MAX, ..wish.lock }, ..wish };
                let found = guest.peers.mount.locks.conflict(&guest.files, &part(stranger, byte, byte, true));
                let found = found.unwrap().unwrap();
                assert_eq!((found.first, found.last, found.process), (expected.first, expected.last, 7));
            }
        }
    }
}

#[test]
fn a_deadlock_and_too_many_waiters_are_refused_and_a_waiter_is_interrupted() {
    let (file, mut guest) = (tempfile::NamedTempFile::new().unwrap(), Guest::new());
    let [one, other] = [0, 1].map(|byte| part(guest.open(file.path(), libc::O_RDWR), byte, byte, true));
    guest.take(one).and(guest.take(other)).unwrap();
    guest.wait(1, part(one, 1, 1, true)).unwrap();
    assert_eq!(guest.wait(2, part(other, 0, 0, true)), Err(libc::EDEADLK));
    assert_eq!([1, 1].map(|request| guest.peers.mount.waiting.interrupt(request)), [Some(1), None]);
    assert_eq!(
        (0..1000).try_for_each(|ticket| guest.wait(ticket, part(other, 0, 0, true))),
        Err(libc::ENOLCK)
    );
}

#[test]
fn shared_memory_has_the_locks_and_the_pages_of_one_vm() {
    let (folder, mut a, mut b) = (tempfile::tempdir().unwrap(), Guest::new(), Guest::new());
    let path = folder.path().join("file");
    fs::write(&path, "").unwrap();
    let open = |guest: &mut Guest, flags: i32| {
        let (wish, mut options) = (guest.open(&path, flags), OpenOptions::empty());
        guest
            .peers
            .opened(&guest.files, wish.node, wish.lock.handle, flags.cast_unsigned(), &mut options)
            .unwrap();
        (Wish { is_memory: true, ..part(wish, 128, 128, false) }, options.contains(OpenOptions::DIRECT_IO))
    };
    let [(of_a, first), (again, second)] = [0, 1].map(|_| open(&mut a, libc::O_RDWR));
    let [(of_b, writer), (_, reader)] = [libc::O_RDWR, libc::O_RDONLY].map(|flags| open(&mut b, flags));
    assert_eq!([first, second, writer, reader], [false, false, true, false]);
    a.take(of_a).and(a.take(again)).unwrap();
    a.give_up(of_a);
    assert_eq!(b.take(of_b), Err(libc::EAGAIN));
    a.give_up(again);
    b.take(of_b).unwrap();
    [of_a, again].iter().for_each(|wish| a.peers.mount.claims.released(wish.node, wish.lock.handle));
    assert!(!open(&mut b, libc::O_RDWR).1);

    // A suspended guest does not continue with pages that another one may have too.
    b.give_up(of_b);
    let saved = b.peers.save().unwrap();
    b.peers.reset(FsOptions::empty());
    assert!(!open(&mut a, libc::O_RDWR).1);
    assert!(b.peers.load(&b.files, saved).is_err());
}

#[test]
fn a_suspended_guest_continues_only_with_its_locks() {
    let (file, mut guest) = (tempfile::NamedTempFile::new().unwrap(), Guest::new());
    let wish = guest.open(file.path(), libc::O_RDWR);
    guest.take(wish).unwrap();
    let saved = guest.peers.save().unwrap();
    guest.peers.reset(FsOptions::empty());
    host_lock::set(file.as_file(), libc::F_RDLCK, 5, 5).unwrap();
    assert!(guest.peers.load(&guest.files, saved.clone()).is_err());
    host_lock::set(file.as_file(), libc::F_UNLCK, 5, 5).unwrap();
    guest.peers.load(&guest.files, saved).unwrap();
    assert!(host_lock::set(file.as_file(), libc::F_RDLCK, 5, 5).is_err());
}

#[test]
fn the_changes_of_others_are_repeated_and_found_again_after_a_loss() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    sh(folder, "umask 022; touch written replaced deleted same");
    let Some(mut guest) = Guest::following(folder) else { return };
    ["written", "replaced", "deleted", "same"].iter().for_each(|name| _ = guest.find(&folder.join(name)));
    File::create(folder.join("own")).unwrap();
    sh(folder, "umask 022; echo >>written; touch ../$$; mv ../$$ replaced; rm deleted; mkdir new; : <>same");
    let file = libc::S_IFREG | 0o644;
    let mut expected = vec![
        ("written".to_owned(), vec![Step::Write(file)]),
        ("replaced".into(), vec![Step::RemoveFile, Step::Create(file), Step::Write(file)]),
        ("deleted".into(), vec![Step::RemoveFile]),
        ("new".into(), vec![Step::Create(libc::S_IFDIR | 0o755)]),
    ];
    assert_eq!(guest.changes(folder), expected);
    guest.peers.mount.caches.changes.compare_all();
    let mut found = guest.changes(folder);
    found.sort_by(|one, other| other.0.cmp(&one.0));
    expected.pop();
    assert_eq!(found, expected);
}

#[test]
fn a_lock_finds_a_change_that_had_no_event() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("file");
    fs::write(&path, "").unwrap();
    let Some(mut guest) = Guest::following(folder.path()) else { return };
    let node = guest.find(&path);
    // The daemon drops the events of its own process.
    fs::write(&path, "new").unwrap();
    assert!(guest.changes(folder.path()).is_empty());
    guest.peers.mount.grant(&guest.files, 0, node);
    assert_eq!(guest.changes(folder.path()).len(), 1);
    guest.peers.mount.caches.names.written(node);
    guest.peers.mount.grant(&guest.files, 1, node);
    assert!(guest.changes(folder.path()).is_empty());
}

#[test]
fn a_lock_is_confirmed_when_init_has_repeated_what_the_last_holder_wrote() {
    let folder = tempfile::tempdir().unwrap();
    let Some(mut guest) = Guest::following(folder.path()) else { return };
    sh(folder.path(), "echo 1 >count");
    guest.peers.mount.link.park(1).unwrap();
    guest.peers.mount.grant(&guest.files, 0, ROOT_ID);
    let mut answered = guest.answered();
    assert_eq!(answered, [1]);
    // Other tests may have changed more in the folders above.
    while answered == [1] {
        guest.peers.mount.link.park(1).unwrap();
        answered = guest.answered();
    }
    assert!(answered.contains(&0));
}
