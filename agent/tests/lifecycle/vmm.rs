//! A stand-in for the VMM, without a guest: control socket, guest streams, exit record. What it does depends
//! on the host name of the guest:
//!
//! * `stubborn` does not stop when asked
//! * `booting` never becomes ready. Its init starts when its volume begins with [`BOOTS_ON`]
//! * `caching` writes [`FLUSHED`] to its volumes when it is asked to flush, and `stuck` never finishes that
//! * `short` ends at once
//! * `silent` ends without a record
//! * `slow` is still taking a snapshot when the agent dies
//! * `deaf` closes the connection when it is asked to resume for the first time
//! * `untracked` does not know what was written, `boastful` names more than its disk has, and `tireless`
//!   writes faster than it is copied
//! * `dying` ends when it is asked to pause
//! * `bloated` writes a state that is too large
//! * `spoiled` does not continue from a template, and the VMM of `unfit` refuses one
//! * `choosy` does not run in a VMM that was a spare
//! * `picky` fails in a spare before it may run, and `invalid` in a new VMM too
//! * `liar` ends at once, and says that it has not run
//! * `counted` lacks io_uring and has metrics; the others do not understand that request
//! * `limited` writes to its console log how its devices are limited
//! * `writer` writes what a test tells it, and reports its changes ([`writer`])
//! * `prefetching` writes its working set there, or `none`; `featured` the name of its CPU baseline
//! * `old` has a VMM that cannot migrate, and `brittle` does not continue after a suspension
//! * `sleepy` reads frames and counts its streams ([`guest`])
//!
//! The guest of a template is called `template`. With [`HANGS_MIB`] of memory it never becomes ready. That
//! of its trial start is called `trial`, and resets with [`NO_TRIAL_MIB`].
//!
//! The memory of a guest is the name of its VM, and stays the same in its forks. Just before it is paused, a
//! guest writes [`LAST`] to its volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::exit;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::thread;
use std::time::Duration;

use blixard_vmm_api::control::{BootTimes, Event, FromVmm, Phase, Reply, Request, Status};
use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::rate::RateLimit;
use blixard_vmm_api::snapshot::{DISK_PIECE, SnapshotMade};
use blixard_vmm_api::standby::Tracking;
use blixard_vmm_api::stats::{Sample, Samples, Value};
use blixard_vmm_api::{ExitReason, VmConfig, spare};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockFlag, accept4, recvmsg, send};

use super::guest::{self, SLEEPY};
use super::writer::{self, WRITER};

/// The limits of the disks, and those of the nic for receiving and for sending.
pub type SeenLimits = (Vec<RateLimit>, Option<RateLimit>, Option<RateLimit>);

pub static PAUSED: AtomicBool = AtomicBool::new(false);
pub static MEMORY: OnceLock<String> = OnceLock::new();
/// A cut counts as confirmed as soon as the channel is opened.
static STANDBY: Mutex<Option<Tracking>> = Mutex::new(None);
/// Whether it was asked to resume.
static TOLD: AtomicBool = AtomicBool::new(false);
/// The disks that were written since the last request for their written pieces.
static WROTE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Memory in MiB of a template whose guest hangs.
pub const HANGS_MIB: u32 = 99;
/// Memory in MiB of a template whose guest resets.
pub const RESETS_MIB: u32 = 100;
/// Memory in MiB of a template whose VMM ends without a record.
pub const CRASHES_MIB: u32 = 101;
/// Memory in MiB of a template whose first trial start fails.
pub const NO_TRIAL_MIB: u32 = 102;
/// Memory in MiB of a template whose second trial start fails.
pub const ONE_TRIAL_MIB: u32 = 103;
/// What lets the guest `booting` make progress.
pub const BOOTS_ON: &[u8; 3] = b"on!";
/// What the guest `caching` has in its page cache.
pub const FLUSHED: &[u8; 3] = b"new";
/// What a guest writes just before it is paused.
pub const LAST: &[u8] = b"last";
/// The piece of the volume with this text.
pub const LAST_PIECE: u32 = 7;

fn own(number: RawFd) -> OwnedFd {
    // SAFETY: the configuration names each descriptor once, and it is taken here once.
    unsafe { OwnedFd::from_raw_fd(number) }
}

fn name(config: &VmConfig) -> &str {
    config.guest.as_ref().map_or("template", |guest| &guest.hostname)
}

pub fn end(config: &VmConfig, reason: ExitReason) -> ! {
    let record = ExitRecord {
        vm: config.vm,
        reason: reason.clone(),
        workload: None,
        guest_problem: None,
        events: vec![],
        unassigned: ["spoiled", "unfit", "choosy", "liar"].contains(&name(config)),
        out_of_memory: false,
        standby: *STANDBY.lock().unwrap(),
        changes: if name(config) == WRITER { writer::last_changes(config) } else { BTreeMap::new() },
    };
    let number = config.descriptors[config.exit_record.as_ref().unwrap()];
    let mut file = File::from(own(number));
    file.write_all(&serde_json::to_vec(&record).unwrap()).unwrap();
    exit(i32::from(reason.code()))
}

/// What the jail looks like from inside, one `name=value` per line.
fn look_around() -> String {
    let mut seen = BTreeMap::new();
    let files = std::fs::read_dir("/").map(|entries| entries.count().to_string());
    seen.insert("files in /", files.unwrap_or_else(|e| e.to_string()));
    let made = File::create("/file").map_or_else(|e| e.kind().to_string(), |_| "made".into());
    seen.insert("a new file", made);
    seen.insert("pid", std::process::id().to_string());
    seen.insert("uid", nix::unistd::getuid().to_string());
    seen.insert("gid", nix::unistd::getgid().to_string());
    seen.insert("groups", nix::unistd::getgroups().unwrap().len().to_string());
    let caps = caps::read(None, caps::CapSet::Permitted).unwrap();
    seen.insert("capabilities", caps.len().to_string());
    let bounding =
        caps::all().into_iter().filter(|c| caps::has_cap(None, caps::CapSet::Bounding, *c).unwrap());
    seen.insert("bounding set", bounding.count().to_string());
    seen.insert("no new privileges", nix::sys::prctl::get_no_new_privs().unwrap().to_string());
    seen.insert("dumpable", nix::sys::prctl::get_dumpable().unwrap().to_string());
    let own = nix::unistd::Pid::this() == nix::unistd::getsid(None).unwrap();
    seen.insert("own session", own.to_string());
    let interfaces = nix::net::if_::if_nameindex().unwrap();
    let names: Vec<_> = interfaces.iter().map(|i| i.name().to_str().unwrap().to_owned()).collect();
    seen.insert("interfaces", names.join(","));
    seen.insert("host name", nix::unistd::gethostname().unwrap().into_string().unwrap());
    let open = (0..1024).filter(|n| nix::fcntl::fcntl(own_ref(*n), nix::fcntl::FcntlArg::F_GETFD).is_ok());
    let open: Vec<String> = open.map(|n| n.to_string()).collect();
    seen.insert("descriptors", open.join(","));
    seen.iter().map(|(name, value)| format!("{name}={value}\n")).collect()
}

pub fn own_ref(number: RawFd) -> std::os::fd::BorrowedFd<'static> {
    // SAFETY: only asked whether it is open.
    unsafe { std::os::fd::BorrowedFd::borrow_raw(number) }
}

fn read_config(file: OwnedFd) -> VmConfig {
    let mut text = String::new();
    File::from(file).read_to_string(&mut text).unwrap();
    let config: VmConfig = serde_json::from_str(&text).unwrap();
    config.validate().unwrap();
    config
}

/// Waits as a spare, and returns the configuration of its VM.
fn wait_for_vm(socket: &OwnedFd) -> VmConfig {
    send(socket.as_raw_fd(), spare::READY, MsgFlags::MSG_NOSIGNAL).unwrap();
    let mut text = [0; 16];
    let (length, mut files) = receive(socket, &mut text);
    let mut config = read_config(files.pop().unwrap_or_else(|| exit(0)));
    let most = u64::from_le_bytes(text[spare::RUN.len()..length].try_into().unwrap());
    setrlimit(Resource::RLIMIT_FSIZE, most, most).unwrap();
    let numbers: BTreeMap<_, _> =
        (spare::FIRST_NUMBER..).zip(files.into_iter().map(OwnedFd::into_raw_fd)).collect();
    config.descriptors.values_mut().for_each(|number| *number = numbers[number]);
    if ["picky", "invalid"].contains(&name(&config)) {
        // An agent that cannot send the message kills the spare, perhaps before it has written its record.
        nix::sys::socket::recv(socket.as_raw_fd(), &mut text, MsgFlags::MSG_PEEK).unwrap();
        end(&config, ExitReason::BadConfig { detail: "in a spare".into() });
    }
    if receive(socket, &mut text).0 != spare::GO.len() {
        exit(0);
    }
    config
}

pub fn run(number: RawFd) -> ! {
    let seen = look_around();
    let mut config = read_config(own(number));
    let was_spare = config.handover.is_some();
    if let Some(name) = &config.handover {
        config = wait_for_vm(&own(config.descriptors[name]));
    }
    let name = name(&config).to_owned();
    let continues = config.incoming.is_some() || config.restore.as_ref().is_some_and(|it| it.same_vm);
    let is_paused = config.incoming.is_some() || config.restore.as_ref().is_some_and(|it| it.paused);
    PAUSED.store(is_paused, Ordering::SeqCst);
    *STANDBY.lock().unwrap() = config.standby.map(|it| Tracking { is_lost: name == "damaged", ..it });
    match name.as_str() {
        "brittle" if continues => end(&config, ExitReason::BadConfig { detail: "another processor".into() }),
        "template" if config.memory_mib == RESETS_MIB => end(&config, ExitReason::Reset),
        "template" if config.memory_mib == CRASHES_MIB => exit(9),
        "trial" if config.memory_mib == NO_TRIAL_MIB => end(&config, ExitReason::Reset),
        "trial"
            if config.memory_mib == ONE_TRIAL_MIB
                && config.restore.as_ref().unwrap().working_set.is_some() =>
        {
            end(&config, ExitReason::Reset)
        }
        "spoiled" if config.is_warm() => end(&config, ExitReason::Reset),
        "invalid" => end(&config, ExitReason::BadConfig { detail: "in a new VMM".into() }),
        "choosy" if was_spare => end(&config, ExitReason::Reset),
        "unfit" if config.is_warm() => end(&config, ExitReason::BadConfig { detail: "its disk".into() }),
        _ => {}
    }
    let fd = |name: &str| config.descriptors[name];
    let mut log = File::from(own(fd(config.console.log.as_ref().unwrap())));
    let memory = config.restore.as_ref().map(|restore| {
        let mut text = String::new();
        File::from(own(fd(&restore.snapshot.memory))).take(100).read_to_string(&mut text).unwrap();
        text.trim_end_matches('\0').to_owned()
    });
    let image = config.disks.first().filter(|disk| disk.id.starts_with("image-"));
    let booted = || image.map_or(name.clone(), |disk| format!("{name} of {}", disk.id));
    match MEMORY.get_or_init(|| memory.or_else(|| guest::receive(&config)).unwrap_or_else(booted)) {
        memory if continues => writeln!(log, "{memory} continues").unwrap(),
        memory if *memory == name => writeln!(log, "{name} runs").unwrap(),
        memory => writeln!(log, "{name} runs as {memory}").unwrap(),
    }
    match name.as_str() {
        "limited" => {
            let disks: Vec<RateLimit> = config.disks.iter().map(|disk| disk.limit).collect();
            let nic = &config.nics[0];
            let limits: SeenLimits = (disks, nic.receive_limit, nic.send_limit);
            writeln!(log, "{}", serde_json::to_string(&limits).unwrap()).unwrap();
        }
        "initiated" => {
            let (init, mut text) = (File::from(own(fd(config.init.as_ref().unwrap()))), [0; 100]);
            let length = std::os::unix::fs::FileExt::read_at(&init, &mut text, 0).unwrap();
            assert!(init.set_len(0).is_err(), "other VMMs get the same file");
            log.write_all(&text[..length]).unwrap();
        }
        "featured" => log.write_all(config.cpu.as_ref().unwrap().name.as_ref().unwrap().as_bytes()).unwrap(),
        SLEEPY => guest::read_frames(&config, log.try_clone().unwrap()),
        "prefetching" => {
            let mut text = *b"none ";
            if let Some(set) = &config.restore.as_ref().unwrap().working_set {
                let set = File::from(own(fd(set)));
                set.read_exact_at(&mut text, 0).unwrap();
                assert!(set.write_all_at(b"x", 0).is_err(), "a VMM can change the working set of others");
            }
            log.write_all(&text).unwrap();
        }
        "short" | "liar" => end(&config, ExitReason::PowerOff),
        "silent" => {
            eprintln!("I have my reasons");
            // SAFETY: `_exit` has no preconditions. Unlike `exit` it runs no handlers, of which that for
            // coverage would print the last line.
            unsafe { libc::_exit(9) }
        }
        _ => {}
    }
    let streams = UnixListener::from(own(fd(&config.vsock.as_ref().unwrap().listener)));
    let guest = config.clone();
    thread::spawn(move || {
        for stream in streams.incoming() {
            let mut stream = stream.unwrap();
            let mut request = [0; 13];
            stream.read_exact(&mut request).unwrap();
            assert_eq!(&request, b"CONNECT 1025\n");
            if name == WRITER {
                writer::serve(stream, &guest);
                continue;
            }
            if name == SLEEPY {
                guest::serve(stream);
                continue;
            }
            if name == "caching" || name == "stuck" {
                flush(stream, &guest);
                continue;
            }
            stream.write_all(format!("OK 1025\n{seen}").as_bytes()).unwrap();
        }
    });
    let control = own(fd(config.control.as_ref().unwrap()));
    loop {
        let connection = accept4(&control, SockFlag::SOCK_CLOEXEC).unwrap();
        let config = config.clone();
        thread::spawn(move || converse(&connection, &config));
    }
}

fn flush(mut stream: UnixStream, config: &VmConfig) {
    stream.write_all(b"OK 1025\n").unwrap();
    let expected = Frame::Flush.encode(|_| None).unwrap();
    let mut request = vec![0; expected.len()];
    stream.read_exact(&mut request).unwrap();
    assert_eq!(request, expected);
    // An agent that does not wait for the reply kills the VMM meanwhile.
    thread::sleep(Duration::from_millis(if name(config) == "stuck" { 3_600_000 } else { 200 }));
    for disk in config.disks.iter().filter(|disk| !disk.read_only) {
        let volume = own_ref(config.descriptors[&disk.backing]).try_clone_to_owned().unwrap();
        File::from(volume).write_all_at(FLUSHED, 0).unwrap();
    }
    stream.write_all(b"done").unwrap();
}

/// The metrics of `counted`.
pub fn samples() -> Vec<Sample> {
    let sample = |name: &str, count| Sample {
        device: "net.nic0".into(),
        queue: None,
        name: name.into(),
        value: Value::Count(count),
    };
    vec![sample("sent_frames", 7), sample("kernel_served", 1)]
}

/// A request and the files that come with it.
fn receive(connection: &OwnedFd, buffer: &mut [u8]) -> (usize, Vec<OwnedFd>) {
    let mut control = nix::cmsg_space!([RawFd; spare::DESCRIPTORS_MAX]);
    let mut slices = [std::io::IoSliceMut::new(buffer)];
    let received =
        recvmsg::<()>(connection.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::empty()).unwrap();
    let mut files = vec![];
    for message in received.cmsgs().unwrap() {
        if let ControlMessageOwned::ScmRights(numbers) = message {
            files.extend(numbers.into_iter().map(own));
        }
    }
    (received.bytes, files)
}

fn converse(connection: &OwnedFd, config: &VmConfig) {
    let name = name(config);
    let (mut buffer, mut subscribed) = (vec![0; 65_536], false);
    loop {
        let (length, files) = receive(connection, &mut buffer);
        if length == 0 {
            return;
        }
        let request = serde_json::from_slice(&buffer[..length]).unwrap();
        let is_announced = matches!(request, Request::Migrate(_) | Request::Pause | Request::Resume)
            || request == Request::Proceed && PAUSED.load(Ordering::SeqCst);
        let is_subscription = request == Request::Subscribe;
        let reply = match request {
            Request::Migrate(request) => guest::migrate(&request, files),
            Request::Stats => guest::stats(),
            Request::OpenStandby { period } => {
                let new = Tracking { period, has_cut: false, armed: None, is_lost: false };
                STANDBY.lock().unwrap().get_or_insert(new).has_cut = true;
                File::from(files.into_iter().next().unwrap()).write_all(b"vmm").unwrap();
                Reply::Done
            }
            Request::Disarm { claim } => {
                STANDBY
                    .lock()
                    .unwrap()
                    .iter_mut()
                    .for_each(|it| it.armed = it.armed.filter(|it| it.claim >= claim));
                Reply::Done
            }
            Request::EndStandby => {
                *STANDBY.lock().unwrap() = None;
                Reply::Done
            }
            Request::Cpu => Reply::Refused { reason: "the stand-in has no processor".into() },
            // A guest that stands still cannot shut down.
            Request::Stop if PAUSED.load(Ordering::SeqCst) => {
                let config = config.clone();
                thread::spawn(move || {
                    while PAUSED.load(Ordering::SeqCst) {
                        thread::sleep(Duration::from_millis(1));
                    }
                    end(&config, ExitReason::PowerOff)
                });
                Reply::Done
            }
            Request::Stop if name == "stubborn" => Reply::Done,
            // Its last flush fails.
            Request::Stop if name == "leaky" => {
                STANDBY.lock().unwrap().iter_mut().for_each(|it| it.is_lost = true);
                end(config, ExitReason::PowerOff)
            }
            Request::Stop => end(config, ExitReason::PowerOff),
            Request::Kill => end(config, ExitReason::Killed),
            Request::TakeWritten { id } if name == WRITER => writer::take_written(&id),
            Request::TakeChanges { id, token } if name == WRITER => writer::take_changes(&id, token),
            Request::TakeChanges { .. } => Reply::Refused { reason: "not known".into() },
            Request::Pause if name == WRITER => {
                let reply = writer::pause(config);
                PAUSED.store(true, Ordering::SeqCst);
                reply
            }
            Request::TakeWritten { .. } if name == "untracked" => Reply::Done,
            Request::TakeWritten { .. } if name == "boastful" => Reply::Written { runs: vec![(0, u32::MAX)] },
            Request::TakeWritten { .. } if name == "tireless" && !PAUSED.load(Ordering::SeqCst) => {
                Reply::Written { runs: vec![(0, 128)] }
            }
            Request::Pause if name == "dying" => end(config, ExitReason::PowerOff),
            Request::PreCopy if name == "bloated" => Reply::PreCopied { left_bytes: 0 },
            Request::Snapshot(_) if name == "bloated" => {
                File::from(files.into_iter().next().unwrap()).set_len(5 << 20).unwrap();
                Reply::Done
            }
            Request::TakeWritten { id } => {
                let wrote = WROTE.lock().unwrap().remove(&id);
                Reply::Written { runs: wrote.then_some((LAST_PIECE, 1)).into_iter().collect() }
            }
            Request::Metrics { .. } if name == "counted" => {
                Reply::Metrics(Samples { samples: samples(), total: 2 })
            }
            Request::Pause => {
                for disk in config.disks.iter().filter(|disk| !disk.read_only) {
                    let volume = own_ref(config.descriptors[&disk.backing]).try_clone_to_owned().unwrap();
                    File::from(volume).write_all_at(LAST, u64::from(LAST_PIECE) * DISK_PIECE).unwrap();
                    WROTE.lock().unwrap().insert(disk.id.clone());
                }
                PAUSED.store(true, Ordering::SeqCst);
                Reply::Done
            }
            // Close the connection without a reply.
            Request::Resume if name == "deaf" && !TOLD.swap(true, Ordering::SeqCst) => return,
            Request::Resume => {
                writer::stop_hammering();
                guest::resume()
            }
            Request::Proceed => guest::resume(),
            Request::WorkingSet => {
                assert!(config.is_warm() && config.memory.track_writes);
                let is_second = config.restore.as_ref().unwrap().working_set.is_some();
                let set = if is_second { b"whole" } else { b"first" };
                File::from(files.into_iter().next().unwrap()).write_all(set).unwrap();
                Reply::Done
            }
            Request::Snapshot(_) => {
                assert!(
                    name == "template" || PAUSED.load(Ordering::SeqCst),
                    "the volume would be of another instant"
                );
                let [_, memory] = files.try_into().unwrap();
                let mut memory = File::from(memory);
                memory.write_all(MEMORY.get().unwrap().as_bytes()).unwrap();
                memory.set_len(u64::from(config.memory_mib) << 20).unwrap();
                if name == "slow" {
                    while PAUSED.load(Ordering::SeqCst) {
                        thread::yield_now();
                    }
                }
                Reply::Snapshot(SnapshotMade {
                    id: String::new(),
                    memory_bytes: 4096,
                    state_bytes: 0,
                    pause_us: None,
                })
            }
            _ => {
                if name == "booting" && !subscribed {
                    report_progress_later(connection.try_clone().unwrap(), config.clone());
                }
                subscribed = true;
                Reply::Status(status(config))
            }
        };
        let continues = subscribed && reply == Reply::Done;
        let event = continues.then(|| FromVmm::Event(Event::Changed(status(config))));
        for message in [FromVmm::Reply(reply)].into_iter().chain(event) {
            let bytes = serde_json::to_vec(&message).unwrap();
            // Ignore errors, because the agent may be gone.
            let _gone = send(connection.as_raw_fd(), &bytes, MsgFlags::MSG_NOSIGNAL);
        }
        if is_subscription {
            guest::SUBSCRIBERS.lock().unwrap().push(connection.try_clone().unwrap());
        }
        if is_announced {
            guest::announce(|| status(config));
        }
    }
}

fn report_progress_later(connection: OwnedFd, config: VmConfig) {
    let volume = File::from(own_ref(config.descriptors["volume"]).try_clone_to_owned().unwrap());
    thread::spawn(move || {
        let mut text = [0; 3];
        while text != *BOOTS_ON {
            thread::sleep(Duration::from_millis(50));
            volume.read_exact_at(&mut text, 0).unwrap();
        }
        let mut status = status(&config);
        status.times.init_start_us = Some(2);
        let bytes = serde_json::to_vec(&FromVmm::Event(Event::Changed(status))).unwrap();
        send(connection.as_raw_fd(), &bytes, MsgFlags::MSG_NOSIGNAL).unwrap();
    });
}

fn status(config: &VmConfig) -> Status {
    Status {
        vm: config.vm,
        phase: if PAUSED.load(Ordering::SeqCst) { Phase::Paused } else { Phase::Running },
        guest_ready: name(config) != "booting" && (config.guest.is_some() || config.memory_mib != HANGS_MIB),
        workload: None,
        guest_problem: None,
        storage_problem: None,
        health: None,
        times: BootTimes { process_start_us: Some(1), ..BootTimes::default() },
        landlock: None,
        io_uring_errno: (name(config) == "counted").then_some(libc::ENOSYS),
        shortage: Default::default(),
        migration: *guest::MIGRATION.lock().unwrap(),
        can_migrate: name(config) != "old",
        has_secrets: name(config) == "adopted",
        standby: *STANDBY.lock().unwrap(),
    }
}
