//! Volumes in a real thin pool: their content, processes that are killed, a pool that fills and grows, and
//! disks that are in use.
//!
//! This program is the test runner and also a process that changes volumes until it is killed (`--change
//! STATE SEED`).
//! Needs root, device mapper, and a disk that may be overwritten (`BLIXARD_POOL_DISK`). The rig has all of
//! this. Without that variable the cases are ignored. They share the disk, so they run in order.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a failed test is what they are for"
)]

#[path = "thin_pool/full.rs"]
mod full;
#[path = "thin_pool/restarts.rs"]
mod restarts;

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use blixard_agent::disk::thin::ThinDisks;
use blixard_agent::disk::{DiskDriver, DiskError, Saved};
use blixard_tests::patience::Patience;
use blixard_vmm_api::VmId;
use libtest_mimic::{Arguments, Trial};

const DISK: &str = "BLIXARD_POOL_DISK";
const MIB: u64 = 1 << 20;
/// The content of an older volume, repeated everywhere.
const SECRET: [u8; 16] = [0xA5; 16];

/// A test case, which gets the agent's state folder and the disk.
type Case = fn(&Path, &Path);

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let disk = std::env::var_os(DISK).map(PathBuf::from);
    if let [change, state, seed] = words.as_slice()
        && change == "--change"
    {
        change_for_ever(Path::new(state), &disk.unwrap(), seed.parse().unwrap());
    }
    let state = tempfile::tempdir().unwrap();
    let cases: [(&str, Case); 16] = [
        // This comes first, because the kernel cannot unload the module while there is a pool.
        ("a_disk_stays_empty_until_the_kernel_can_load_the_module_for_thin_pools", missing_module),
        ("a_new_volume_is_an_empty_file_system_without_a_trace_of_older_ones", empty),
        ("a_copy_is_of_its_moment_and_takes_the_room_of_what_is_written", copies),
        ("a_copy_becomes_a_volume_that_grows_in_use_and_an_export_outlives_its_copy", named),
        ("the_copies_in_a_snapshot_with_memory_stay_apart_and_can_be_restored_repeatedly", with_memory),
        ("the_disks_of_a_move_begin_as_zeros_and_take_the_room_of_what_is_written", blank),
        ("an_agent_killed_at_any_moment_leaves_whole_volumes_and_no_others", killed),
        ("a_pool_that_fills_makes_no_volumes_until_there_is_room_and_grows_with_its_disk", fills),
        ("a_full_pool_refuses_writes_at_once_and_takes_them_after_a_removal_or_growth", full::data),
        ("forks_stop_before_the_metadata_is_full_and_a_larger_disk_has_more_of_it", metadata),
        ("volumes_can_be_removed_when_running_vms_have_used_up_the_metadata", full_metadata),
        ("the_copies_of_snapshots_are_kept_when_the_state_folder_is_missing", restarts::missing),
        ("an_older_state_folder_deletes_only_the_copies_that_it_shows_to_be_unneeded", restarts::older),
        ("an_export_that_outlives_its_agent_becomes_no_kept_volume", restarts::exported),
        ("a_capture_is_incremental_until_its_volume_is_replaced", restarts::captured),
        ("a_disk_that_has_something_on_it_stays_as_it_is", foreign),
    ];
    let trials = cases.map(|(name, case)| {
        let (state, given) = (state.path().to_owned(), disk.clone());
        let run = move || {
            case(&state, &given.ok_or("this test runs only in the rig: make test-full")?);
            Ok(())
        };
        Trial::test(name, run).with_ignored_flag(disk.is_none())
    });
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    libtest_mimic::run(&arguments, trials.into()).exit_code()
}

fn vm(number: u64) -> VmId {
    VmId::from_u128(number.into())
}

fn saved(state: &Path, number: u64) -> Saved {
    Saved { snapshot: vm(1000 + number), folder: state.into() }
}

fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{program} {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Opens a volume with the page cache, so that reads and writes need no alignment.
fn open(volumes: &ThinDisks, number: u64) -> File {
    let direct = volumes.open(vm(number)).unwrap();
    File::options().read(true).write(true).open(format!("/proc/self/fd/{}", direct.as_raw_fd())).unwrap()
}

/// Checks that the file system on a volume is intact.
fn check(volume: &File) {
    let path = std::fs::read_link(format!("/proc/self/fd/{}", volume.as_raw_fd())).unwrap();
    run("e2fsck", &["-fn", path.to_str().unwrap()]);
}

fn empty(state: &Path, disk: &Path) {
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    let secret = SECRET.repeat(1 << 16);
    volumes.create(vm(1), 64 * MIB).unwrap();
    let volume = open(&volumes, 1);
    (0..64).for_each(|at| volume.write_all_at(&secret, at * MIB).unwrap());
    volume.sync_all().unwrap();
    assert!(matches!(volumes.remove(vm(1)), Err(DiskError::Pool { .. })), "it is in use");
    drop(volume);
    volumes.remove(vm(1)).unwrap();
    volumes.remove(vm(1)).unwrap();
    volumes.create(vm(2), 64 * MIB).unwrap();
    volumes.create(vm(2), 64 * MIB).unwrap();
    assert_eq!(volumes.list().unwrap().into_iter().collect::<Vec<_>>(), [(vm(2), 64 * MIB)]);
    let volume = open(&volumes, 2);
    check(&volume);
    // Write a byte to each block, because the rest of a partly written block could show old data.
    for at in 0..1024 {
        volume.write_all_at(&[1], at << 16).unwrap();
    }
    volume.sync_all().unwrap();
    let mut found = vec![0; 1 << 20];
    for at in 0..64 {
        volume.read_exact_at(&mut found, at * MIB).unwrap();
        assert!(found.as_chunks::<16>().0.iter().all(|part| *part != SECRET), "at {at} MiB");
    }
    drop(volume);
    volumes.remove(vm(2)).unwrap();
}

fn named(state: &Path, disk: &Path) {
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    volumes.create(vm(1), 100 << 30).unwrap();
    let volume = open(&volumes, 1);
    // Far from the structures of the file system, which are at the beginning of some block groups.
    let place = (50 << 30) + 64 * MIB;
    let holds = |file: &File, text: &[u8]| {
        let mut found = vec![0; text.len()];
        file.read_exact_at(&mut found, place).unwrap();
        found == text
    };
    volume.write_all_at(b"one", place).unwrap();
    let begin = Instant::now();
    assert!(volumes.save_ahead(vm(1), &saved(state, 1)).unwrap().is_none());
    volumes.save(vm(1), &saved(state, 1)).unwrap();
    assert_eq!(volumes.adopt(&saved(state, 1), vm(2)).unwrap(), 100 << 30);
    let time = begin.elapsed();
    println!("    copied 100 GiB in {time:?}");
    assert!(time < Duration::from_secs(2), "{time:?}");
    volume.write_all_at(b"two", place).unwrap();
    let copy = open(&volumes, 2);
    assert!(holds(&copy, b"one"));
    check(&copy);

    // It grows while it is open, and stays as large after a restart of the agent.
    volumes.grow(vm(2), 101 << 30).unwrap();
    copy.write_all_at(b"end", (101 << 30) - 3).unwrap();
    volumes.grow(vm(2), 1 << 30).unwrap();
    drop(copy);
    drop(volumes);
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    assert_eq!(volumes.list().unwrap().get(&vm(2)), Some(&(101 << 30)));
    assert!(holds(&volumes.open_to_read(vm(2)).unwrap().into(), b"one"));

    // A copy that is being read is removed later.
    volumes.save(vm(1), &saved(state, 2)).unwrap();
    let export = File::from(volumes.open_saved(&saved(state, 2)).unwrap());
    volumes.drop_saved(&|_| false).unwrap();
    assert!(holds(&export, b"two") && volumes.open_saved(&saved(state, 2)).is_ok());
    drop(export);
    volumes.drop_saved(&|_| false).unwrap();
    assert!(volumes.open_saved(&saved(state, 2)).is_err());

    // An imported file, with a hole, in a volume that is larger.
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(b"begin", 0).unwrap();
    file.write_all_at(b"end", 8 * MIB).unwrap();
    volumes.import(vm(3), 64 * MIB, &file).unwrap();
    let mut found = vec![0; 9 << 20];
    open(&volumes, 3).read_exact_at(&mut found, 0).unwrap();
    assert!(found.starts_with(b"begin") && found.get(8 << 20..).is_some_and(|end| end.starts_with(b"end\0")));
    drop(volume);
    (1..=3).for_each(|number| volumes.remove(vm(number)).unwrap());
}

fn blank(state: &Path, disk: &Path) {
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    let copy = saved(state, 1);
    volumes.import(vm(1), 64 * MIB, &File::open("/dev/null").unwrap()).unwrap();
    volumes.create_saved(&copy, 64 * MIB).unwrap();
    for (id, opened) in [(vm(1), volumes.open_to_read(vm(1))), (copy.snapshot, volumes.open_saved(&copy))] {
        let opened = opened.unwrap();
        let path = format!("/proc/self/fd/{}", opened.as_raw_fd());
        assert!(std::fs::read(&path).unwrap() == vec![0; 64 << 20]);
        let writer = File::options().write(true).open(path).unwrap();
        writer.write_all_at(&vec![7; 1 << 20], MIB).and_then(|()| writer.sync_all()).unwrap();
        assert_eq!(volumes.used_bytes(id), Some(MIB));
    }
    assert_eq!(volumes.create_from(vm(2), &copy).unwrap(), 64 * MIB);
    let mut found = [0; 2];
    open(&volumes, 2).read_exact_at(&mut found, MIB - 1).unwrap();
    assert_eq!(found, [0, 7]);
    volumes.drop_saved(&|_| false).unwrap();
    (1..=2).for_each(|number| volumes.remove(vm(number)).unwrap());
}

/// The identities of these copies and of the restored volumes differ only in their upper halves.
fn with_memory(state: &Path, disk: &Path) {
    let high = |upper: u128, number: u128| VmId::from_u128((upper << 64) | number);
    let copy = |number: u64| Saved { snapshot: high(number.into(), 1000), folder: state.into() };
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    for number in [1, 2] {
        volumes.create(vm(number), 64 * MIB).unwrap();
        let volume = open(&volumes, number);
        volume.write_all_at(&number.to_le_bytes(), 0).unwrap();
        volumes.save(vm(number), &copy(number)).unwrap();
        volumes.keep_saved(&copy(number)).unwrap();
        drop(volume);
        volumes.remove(vm(number)).unwrap();
    }
    drop(volumes);
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    let restored = [(1, 1), (2, 2), (3, 1)].map(|(upper, number)| (high((1 << 63) | upper, 1), number));
    for (id, number) in restored {
        assert_eq!(volumes.create_from(id, &copy(number)).unwrap(), 64 * MIB);
    }
    volumes.drop_saved(&|_| false).unwrap();
    for (id, number) in restored {
        let mut found = [0; 8];
        File::from(volumes.open_to_read(id).unwrap()).read_exact_at(&mut found, 0).unwrap();
        assert_eq!(u64::from_le_bytes(found), number);
        volumes.remove(id).unwrap();
    }
}

fn copies(state: &Path, disk: &Path) {
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    volumes.create(vm(1), 1024 * MIB).unwrap();
    let volume = open(&volumes, 1);
    let content = |what: u8| vec![what; 1 << 20];
    let fill = |volume: &File, what| {
        (100..140).for_each(|at| volume.write_all_at(&content(what), at * MIB).unwrap())
    };
    let has = |volume: &File, what| {
        let mut found = content(0);
        (100..140).all(|at| {
            volume.read_exact_at(&mut found, at * MIB).unwrap();
            found == content(what)
        })
    };
    fill(&volume, 1);
    // Nothing is flushed by hand: the copy must include what is in the page cache.
    assert!(volumes.save_ahead(vm(1), &saved(state, 1)).unwrap().is_none());
    fill(&volume, 2);
    let begin = Instant::now();
    volumes.save(vm(1), &saved(state, 1)).unwrap();
    println!("    saved in {:?}", begin.elapsed());
    let before = volumes.space().free_bytes;
    fill(&volume, 3);
    volume.sync_all().unwrap();
    let taken = before - volumes.space().free_bytes;
    assert!((40 * MIB..48 * MIB).contains(&taken), "{taken} bytes");
    for fork in [2, 3] {
        assert_eq!(volumes.create_from(vm(fork), &saved(state, 1)).unwrap(), 1024 * MIB);
    }
    volumes.drop_saved(&|snapshot| snapshot != saved(state, 1).snapshot).unwrap();
    assert!(volumes.create_from(vm(4), &saved(state, 1)).is_err(), "the copy is gone");
    let forks = [2, 3].map(|fork| open(&volumes, fork));
    fill(&forks[0], 4);
    assert!(has(&volume, 3) && has(&forks[0], 4) && has(&forks[1], 2));
    drop((volume, forks));
    // The volume gets another identity and keeps its content. The second call is like that of an agent that
    // died after the first one.
    for _ in 0..2 {
        assert_eq!(volumes.rename(vm(3), vm(9)).unwrap(), Some(1024 * MIB));
        assert!(volumes.open(vm(3)).is_err() && has(&open(&volumes, 9), 2));
    }
    assert!(volumes.rename(vm(1), vm(9)).is_err(), "it takes the place of no other volume");
    assert_eq!(volumes.rename(vm(3), vm(8)).unwrap(), None);
    volumes.remove(vm(9)).unwrap();
    (1..4).for_each(|number| volumes.remove(vm(number)).unwrap());
}

/// Changes volumes as an agent does, forever.
fn change_for_ever(state: &Path, disk: &Path, mut seed: u64) -> ! {
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    loop {
        // xorshift64, Marsaglia 2003
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        let (one, other, copy) = (1 + seed % 4, 1 + seed / 4 % 4, saved(state, seed / 16 % 3));
        match seed / 48 % 5 {
            0 => volumes.create(vm(one), 64 * MIB).unwrap(),
            4 => {
                volumes.remove(vm(10 + other)).unwrap();
                volumes.rename(vm(one), vm(10 + other)).unwrap();
            }
            1 => volumes.remove(vm(one)).unwrap(),
            2 => volumes.drop_saved(&|snapshot| snapshot == copy.snapshot).unwrap(),
            _ => {
                volumes.create(vm(one), 64 * MIB).unwrap();
                volumes.save_ahead(vm(one), &copy).unwrap();
                volumes.save(vm(one), &copy).unwrap();
                volumes.create_from(vm(other), &copy).unwrap();
            }
        }
    }
}

fn killed(state: &Path, disk: &Path) {
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    // This also creates the template, which stays.
    volumes.create(vm(1), 64 * MIB).unwrap();
    volumes.remove(vm(1)).unwrap();
    let free = volumes.space().free_bytes;
    drop(volumes);
    let (mut found, mut seed) = (0, 0_u64);
    let mut patience = Patience::new(Duration::from_secs(120));
    while seed < 15 || found <= 10 {
        assert!(seed < 15 || !patience.is_over(), "{found} volumes");
        seed += 1;
        // On a slow machine the first 15 processes create too few volumes, so further ones live longer.
        let factor = 1 + seed.saturating_sub(15);
        let own = std::env::current_exe().unwrap();
        let mut child = Command::new(own).arg("--change").arg(state).arg(seed.to_string()).spawn().unwrap();
        std::thread::sleep(Duration::from_millis((200 + seed * 37 % 400) * factor));
        child.kill().unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(9), "it ended by itself");
        let volumes = ThinDisks::open(state, disk, 1).unwrap();
        assert!(
            !run("dmsetup", &["info", "-c", "--noheadings", "-o", "name,suspended"]).contains("Suspended")
        );
        let all = volumes.list().unwrap();
        found += all.len();
        for (vm, size) in all {
            assert_eq!(size, 64 * MIB);
            check(&volumes.open(vm).unwrap().into());
        }
    }
    let volumes = ThinDisks::open(state, disk, 1).unwrap();
    (1..15).for_each(|number| volumes.remove(vm(number)).unwrap());
    volumes.drop_saved(&|_| false).unwrap();
    assert_eq!(volumes.space().free_bytes, free, "nothing unknown is left");
}

/// A disk that is a file.
struct Loop {
    file: tempfile::NamedTempFile,
    disk: PathBuf,
}

impl Loop {
    fn new(bytes: u64) -> Self {
        let file = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
        file.as_file().set_len(bytes).unwrap();
        let disk = run("losetup", &["--find", "--show", file.path().to_str().unwrap()]);
        Self { file, disk: disk.trim().into() }
    }

    fn name(&self) -> &str {
        self.disk.to_str().unwrap()
    }
}

fn fills(state: &Path, _: &Path) {
    let disk = Loop::new(300 * MIB);
    let volumes = ThinDisks::open(state, &disk.disk, 2).unwrap();
    assert_eq!(volumes.problem(), None);
    volumes.create(vm(1), 1024 * MIB).unwrap();
    let volume = open(&volumes, 1);
    let content = vec![1; 1 << 20];
    (300..565).for_each(|at| volume.write_all_at(&content, at * MIB).unwrap());
    volume.sync_all().unwrap();
    let refused = volumes.create(vm(2), 1024 * MIB).unwrap_err();
    assert!(matches!(refused, DiskError::NoSpace { .. }), "{refused}");
    assert!(refused.to_string().contains(disk.name()), "{refused}");
    let problem = volumes.problem().unwrap();
    assert!(problem.contains(disk.name()) && problem.contains("% full"), "{problem}");
    // The volume stays in use, as when an agent starts again.
    let before = volumes.space();
    drop(volumes);
    disk.file.as_file().set_len(600 * MIB).unwrap();
    run("losetup", &["--set-capacity", disk.name()]);
    let volumes = ThinDisks::open(state, &disk.disk, 3).unwrap();
    assert_eq!(volumes.space().bytes - before.bytes, 300 * MIB);
    assert_eq!(volumes.problem(), None);
    volumes.create(vm(2), 1024 * MIB).unwrap();
    volume.write_all_at(&content, 600 * MIB).unwrap();
    volume.sync_all().unwrap();
    drop(volume);
    (1..3).for_each(|number| volumes.remove(vm(number)).unwrap());
}

fn metadata(state: &Path, _: &Path) {
    let disk = Loop::new(600 * MIB);
    let volumes = ThinDisks::open(state, &disk.disk, 5).unwrap();
    volumes.create(vm(1), 1024 * MIB).unwrap();
    let volume = open(&volumes, 1);
    // Between copies of the superblock, and before the journal.
    let content = vec![1; 240 << 20];
    volume.write_all_at(&content, 134 * MIB).unwrap();
    let copy = saved(state, 5);
    volumes.save_ahead(vm(1), &copy).unwrap();
    volumes.save(vm(1), &copy).unwrap();
    // Each fork writes a little everywhere, so it shares nearly all data but no metadata.
    let mut fork = 2;
    let refused = loop {
        if let Err(refused) = volumes.create_from(vm(fork), &copy) {
            break refused;
        }
        let volume = open(&volumes, fork);
        (0..30).for_each(|part| volume.write_all_at(&[2], (134 + 8 * part) * MIB).unwrap());
        volume.sync_all().unwrap();
        fork += 1;
    };
    println!("    {} forks", fork - 2);
    assert!(matches!(refused, DiskError::NoSpace { .. }), "{refused}");
    let problem = volumes.problem().unwrap();
    assert!(problem.contains("metadata"), "{problem}");
    assert_eq!(volumes.space().free_bytes, 0);
    volumes.remove(vm(2)).unwrap();
    drop(volumes);
    disk.file.as_file().set_len(4096 * MIB).unwrap();
    run("losetup", &["--set-capacity", disk.name()]);
    let volumes = ThinDisks::open(state, &disk.disk, 6).unwrap();
    assert_eq!(volumes.problem(), None);
    volumes.create_from(vm(2), &copy).unwrap();
    let space = volumes.space();
    drop((volumes, volume));
    // As after a reboot of the host: only the disk says where everything is.
    let devices = run("dmsetup", &["ls"]);
    let names = devices.lines().filter_map(|line| line.split_whitespace().next());
    let (parts, thin): (Vec<_>, Vec<_>) = names
        .filter(|name| name.starts_with("blixard-0000000000000005-"))
        .partition(|name| name.ends_with("data") || name.ends_with("pool"));
    let (pool, parts): (Vec<_>, Vec<_>) = parts.into_iter().partition(|name| name.ends_with("pool"));
    assert_eq!((pool.len(), parts.len()), (1, 2));
    thin.iter()
        .chain(&pool)
        .chain(&parts)
        .for_each(|name| drop(run("dmsetup", &["remove", "--retry", name])));
    let volumes = ThinDisks::open(state, &disk.disk, 7).unwrap();
    assert_eq!(volumes.space().bytes, space.bytes);
    let volume = open(&volumes, 1);
    check(&volume);
    let mut found = vec![0; content.len()];
    volume.read_exact_at(&mut found, 134 * MIB).unwrap();
    assert!(found == content);
    drop(volume);
    (1..fork).for_each(|number| volumes.remove(vm(number)).unwrap());
    volumes.drop_saved(&|_| false).unwrap();
}

fn full_metadata(state: &Path, _: &Path) {
    let disk = Loop::new(600 * MIB);
    let volumes = ThinDisks::open(state, &disk.disk, 8).unwrap();
    volumes.create(vm(1), 1024 * MIB).unwrap();
    let volume = open(&volumes, 1);
    volume.write_all_at(&vec![1; 240 << 20], 134 * MIB).unwrap();
    let copy = saved(state, 8);
    volumes.save_ahead(vm(1), &copy).unwrap();
    volumes.save(vm(1), &copy).unwrap();
    // Each write to another part of the shared data needs metadata.
    let write = |fork: &File, parts: std::ops::Range<u64>| {
        parts.for_each(|part| fork.write_all_at(&[2], (134 + 8 * part) * MIB).unwrap());
        fork.sync_all()
    };
    let mut forks = vec![];
    while volumes.create_from(vm(2 + forks.len() as u64), &copy).is_ok() {
        let fork = open(&volumes, 2 + forks.len() as u64);
        write(&fork, 0..20).unwrap();
        forks.push(fork);
    }
    let written = forks.iter().take_while(|fork| write(fork, 20..30).is_ok()).count();
    println!("    {written} of {} forks could write more", forks.len());
    assert!(written < forks.len());
    assert!(volumes.problem().unwrap().contains("cannot be written"));
    let all = 2 + forks.len() as u64;
    drop(forks);
    // A VMM waits after this error, and repeats the write.
    let mut writer = full::Writer::new(&volumes, 1);
    assert_eq!(writer.write(600).unwrap_err().raw_os_error(), Some(libc::EIO));
    volumes.remove(vm(2)).unwrap();
    writer.write(600).unwrap();
    writer.check(600..601);
    drop(writer);
    volume.write_all_at(&[3], 134 * MIB).unwrap();
    volume.sync_all().unwrap();
    // The next agent leaves the pool what it has.
    drop(volumes);
    let volumes = ThinDisks::open(state, &disk.disk, 9).unwrap();
    drop(volume);
    (1..all).for_each(|number| volumes.remove(vm(number)).unwrap());
    volumes.drop_saved(&|_| false).unwrap();
    assert_eq!(volumes.problem(), None);
}

fn foreign(state: &Path, _: &Path) {
    let disk = Loop::new(300 * MIB);
    run("mkfs.ext4", &["-q", disk.name()]);
    let refused = ThinDisks::open(state, &disk.disk, 4).unwrap_err();
    let text = std::error::Error::source(&refused).unwrap().to_string();
    assert!(refused.to_string().contains(disk.name()) && text.contains("not empty"), "{refused}: {text}");
    run("e2fsck", &["-fn", disk.name()]);
    run("blkdiscard", &["--force", "--zeroout", "--length", "9MiB", disk.name()]);
    // An empty disk that is part of something else is not used either.
    run("dmsetup", &["create", "somebody", "--table", &format!("0 2048 linear {} 0", disk.name())]);
    let refused = ThinDisks::open(state, &disk.disk, 4).unwrap_err();
    assert!(std::error::Error::source(&refused).unwrap().to_string().contains("exclusive"), "{refused:?}");
    run("dmsetup", &["remove", "somebody"]);
    ThinDisks::open(state, &disk.disk, 4).unwrap();
    let refused = ThinDisks::open(state, disk.file.path(), 4).unwrap_err();
    assert!(
        std::error::Error::source(&refused).unwrap().to_string().contains("not a block device"),
        "{refused:?}"
    );
}

fn missing_module(state: &Path, disk: &Path) {
    std::fs::create_dir_all("/run/modprobe.d").unwrap();
    // modprobe ignores a file whose name begins with a dot, as the default prefix does.
    let rule = tempfile::Builder::new().prefix("test").suffix(".conf").tempfile_in("/run/modprobe.d");
    let mut rule = rule.unwrap();
    rule.write_all(b"install dm_thin_pool /bin/false\n").unwrap();
    run("rmmod", &["dm_thin_pool"]);
    let refused = ThinDisks::open(state, disk, 1).unwrap_err();
    assert!(refused.to_string().contains("cannot load the module dm_thin_pool"), "{refused:?}");
    run("cmp", &["--bytes", "9MiB", disk.to_str().unwrap(), "/dev/zero"]);
    drop(rule);
    assert!(!Path::new("/sys/module/dm_thin_pool").exists());
    ThinDisks::open(state, disk, 1).unwrap();
}
