//! Folders that users offer, with real accounts and the real `blixard-fs`.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use blixard_agent_api::VmPlan;
use blixard_agent_api::offer::{Offer, OfferError, OfferReply, Offered, SOCKET};
use blixard_agent_api::plan::SharePlan;
use blixard_ipc::Connection;
use blixard_tests::patience::Patience;
use nix::mount::{MsFlags, mount};

use super::agent::{Agent, plan, vm, with_content};
use super::sharing::{assert_fails, has_daemon, served};

const ALICE: u32 = 41_001;
const BOB: u32 = 41_002;
const OUTSIDER: u32 = 41_003;
/// A member whom only a directory service knows.
const UNLISTED: u32 = 41_004;
const NODE: u32 = 41_005;
const BLIXARD: u32 = 41_100;
const TEAM: u32 = 41_101;
const USERS: &str =
    "root:x:0:0::/:\nalice:x:41001:41001::/:\nbob:x:41002:41002::/:\nnode:x:41005:41100::/:\n";

/// An agent on a host with its own users. Alice and Bob have closed homes, each with `app/file`.
fn host() -> Option<Agent> {
    has_daemon().then_some(())?;
    let mut agent = Agent::new();
    fs::set_permissions(agent.folder.path(), Permissions::from_mode(0o755)).unwrap();
    for (name, text) in [("passwd", USERS), ("group", "blixard:x:41100:alice,bob\nteam:x:41101:alice\n")] {
        fs::write(agent.path(name), text).unwrap();
        let (none, target) = (None::<&str>, Path::new("/etc").join(name));
        mount(Some(&agent.path(name)), &target, none, MsFlags::MS_BIND, none).unwrap();
    }
    for (name, user) in [("alice", ALICE), ("bob", BOB)] {
        folder(&agent.path(name), user, user, 0o700);
        folder(&agent.path(name).join("app"), user, user, 0o755);
        fs::write(agent.path(name).join("app/file"), name).unwrap();
    }
    agent.options = vec!["--offer-group=blixard".into()];
    agent.restart();
    with_content(&agent);
    Some(agent)
}

fn folder(path: &Path, user: u32, group: u32, mode: u32) {
    fs::create_dir(path).unwrap();
    chown(path, Some(user), Some(group)).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Runs `work` in a thread that has the ids of a login.
fn as_user<T: Send>(user: u32, work: impl FnOnce() -> T + Send) -> T {
    let groups: &[u32] = match user {
        ALICE | UNLISTED => &[BLIXARD, TEAM],
        BOB | NODE => &[BLIXARD],
        _ => &[],
    };
    let logged_in = || {
        // SAFETY: the kernel reads only the list. These calls change only this thread.
        assert_eq!(unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) }, 0);
        for call in [libc::SYS_setresgid, libc::SYS_setresuid] {
            // SAFETY: it takes only numbers.
            assert_eq!(unsafe { libc::syscall(call, user, user, user) }, 0);
        }
        work()
    };
    std::thread::scope(|scope| scope.spawn(logged_in).join().unwrap())
}

fn request(agent: &Agent, path: &str, read_only: bool) -> Offer {
    Offer { project: "shop".into(), path: agent.path(path).display().to_string(), read_only }
}

fn offer(agent: &Agent, user: u32, path: &str) -> Result<Offered, OfferError> {
    send(agent, user, &request(agent, path, false))
}

fn send(agent: &Agent, user: u32, offer: &Offer) -> Result<Offered, OfferError> {
    let socket = agent.path("run").join(SOCKET);
    as_user(user, || offer.send(&socket))
}

fn using(number: u128, offered: &Offered, subpath: &str) -> VmPlan {
    let (share, user) = (offered.id.clone(), Some(offered.user));
    let part = SharePlan { share, user, subpath: subpath.into(), path: "/app".into(), read_only: false };
    VmPlan { project: "shop".into(), shares: vec![part], ..vm(number, "a") }
}

/// Runs one more VM, and returns the root of its daemon. The number is also the generation of the plan.
fn run(agent: &Agent, number: u8, offered: &Offered, subpath: &str) -> PathBuf {
    let vms = [using(number.into(), offered, subpath)];
    agent.client.apply(plan(number.into(), &vms)).unwrap();
    served(agent, &vms[0])
}

#[track_caller]
fn assert_refused(agent: &Agent, generation: u64, cases: &[(VmPlan, &str)]) {
    let vms: Vec<_> = cases.iter().map(|(vm, _)| vm.clone()).collect();
    agent.client.apply(plan(generation, &vms)).unwrap();
    for (vm, why) in cases {
        assert_fails(agent, vm, why);
    }
}

/// The words of a line of the daemon's `status`, each once.
fn status(root: &Path, field: &str) -> String {
    let text = fs::read_to_string(root.with_file_name("status")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap();
    let mut words: Vec<&str> = line.split_whitespace().collect();
    words.dedup();
    words.join(" ")
}

fn record(agent: &Agent, offered: &Offered) -> PathBuf {
    agent.path(&format!("state/offers/{}/{}", offered.user, offered.id))
}

pub fn rights() {
    let Some(mut agent) = host() else { return };
    let offered = offer(&agent, ALICE, "alice/app").unwrap();
    assert_eq!(offered, Offered { id: request(&agent, "alice/app", false).id(ALICE), user: ALICE });
    agent.restart();
    let root = run(&agent, 1, &offered, "");
    assert_eq!(fs::read_to_string(root.join("0/file")).unwrap(), "alice");
    assert_eq!(fs::read_dir(&root).unwrap().count(), 1, "the daemon has nothing else");
    let found = ["Uid", "Gid", "Groups", "CapPrm", "NoNewPrivs"].map(|field| status(&root, field));
    assert_eq!(found, ["41001", "41001", "41001 41100 41101", "0000000000000000", "1"]);
    // It maps the memory of the guest.
    let traced = as_user(ALICE, || File::open(root.with_file_name("mem")).unwrap_err().kind());
    assert_eq!(traced, ErrorKind::PermissionDenied);

    // Each start looks at the groups, and at the user, again.
    folder(&agent.path("team"), 0, TEAM, 0o770);
    let of_team = offer(&agent, ALICE, "team").unwrap();
    let root = run(&agent, 2, &offer(&agent, UNLISTED, "team").unwrap(), "");
    assert_eq!([status(&root, "Uid"), status(&root, "Groups")], ["41004", "41004 41100 41101"]);
    fs::write(agent.path("group"), "blixard:x:41100:alice,bob\n").unwrap();
    assert_refused(&agent, 3, &[(using(3, &of_team, ""), "Permission denied")]);
    fs::write(agent.path("passwd"), USERS.replace("alice", "carol")).unwrap();
    assert_refused(&agent, 4, &[(using(4, &offered, ""), "the user alice no longer exists")]);

    // Root reaches every file, with the owners that it has on the host.
    let root = run(&agent, 5, &offer(&agent, 0, "bob/app").unwrap(), "");
    assert_eq!((status(&root, "Uid"), root.join("0").metadata().unwrap().uid()), ("0".into(), BOB));
}

pub fn callers() {
    let Some(mut agent) = host() else { return };
    folder(&agent.path("open"), 0, 0, 0o755);
    assert!(matches!(offer(&agent, OUTSIDER, "open"), Err(OfferError::Unreachable(_))));
    assert!(matches!(offer(&agent, ALICE, "bob/app"), Err(OfferError::Open(_))));
    fs::write(agent.path("open/secret"), "").unwrap();
    fs::set_permissions(agent.path("open/secret"), Permissions::from_mode(0o600)).unwrap();
    symlink(agent.path("open"), agent.path("alice/link")).unwrap();
    nix::unistd::mkfifo(&agent.path("alice/pipe"), nix::sys::stat::Mode::all()).unwrap();
    for (path, why) in [
        ("bob", "Permission denied"),
        ("open/secret", "Permission denied"),
        ("alice/link", "link"),
        ("alice/pipe", "pipes"),
    ] {
        let refusal = offer(&agent, ALICE, path).unwrap_err().to_string();
        assert!(refusal.contains(why), "{path}: {refusal}");
    }

    // The agent checks for itself, whichever descriptor a client sends.
    let (socket, own) = (agent.path("run").join(SOCKET), File::open(agent.path("alice/app")).unwrap());
    for (path, why) in [("bob/app", "Permission denied"), ("open", "another file at this path")] {
        let (offer, deadline) = (request(&agent, path, true), Instant::now() + Duration::from_secs(60));
        let call = || Connection::connect(&socket).unwrap().call(&offer, &[own.as_fd()], deadline).unwrap();
        let (reply, _): (OfferReply, _) = as_user(ALICE, call);
        assert!(reply.as_ref().is_err_and(|text| text.contains(why)), "{reply:?}");
    }
    assert!(!agent.path("state/offers").exists());

    // Without a setting, the group is that of the node's user.
    agent.options = vec!["--node-user=node".into()];
    agent.restart_without_waiting();
    agent.wait_for_log("serving");
    assert!(offer(&agent, NODE, "open").unwrap_err().to_string().contains("the user of the node"));
    offer(&agent, BOB, "open").unwrap();
}

pub fn plans() {
    let Some(agent) = host() else { return };
    let [alices, bobs] =
        [(ALICE, "alice/app"), (BOB, "bob/app")].map(|it| offer(&agent, it.0, it.1).unwrap());
    let read_only = send(&agent, ALICE, &request(&agent, "alice/app", true)).unwrap();
    symlink(agent.path("bob/app"), agent.path("alice/app/absolute")).unwrap();
    symlink("../../bob/app", agent.path("alice/app/relative")).unwrap();
    symlink(".", agent.path("alice/app/inside")).unwrap();
    folder(&agent.path("alice/app/closed"), BOB, BOB, 0o700);
    folder(&agent.path("alice/app/closed/open"), BOB, BOB, 0o777);
    let as_share = VmPlan {
        shares: vec![SharePlan { user: None, ..using(0, &bobs, "").shares.remove(0) }],
        ..using(4, &bobs, "")
    };
    let cases = [
        (using(1, &Offered { user: ALICE, ..bobs.clone() }, ""), "does not offer it"),
        (using(2, &Offered { user: ALICE, id: format!("../{BOB}/{}", bobs.id) }, ""), "does not offer it"),
        (VmPlan { project: "other".into(), ..using(3, &alices, "") }, "does not offer it"),
        (as_share, "does not offer it"),
        (using(5, &read_only, ""), "read-only"),
        (using(6, &alices, "absolute"), "is now a link"),
        (using(7, &alices, "relative"), "is now a link"),
        (using(12, &alices, "inside"), "is now a link"),
        (using(13, &alices, "new"), "No such file"),
        (using(8, &alices, "closed/open"), "Permission denied"),
    ];
    assert_refused(&agent, 1, &cases);

    assert_eq!(fs::read_to_string(run(&agent, 9, &alices, "file").join("0")).unwrap(), "alice");
    let file = offer(&agent, ALICE, "alice/app/file").unwrap();
    assert_eq!(fs::read_to_string(run(&agent, 10, &file, "").join("0")).unwrap(), "alice");
    let mut vms = [using(11, &read_only, "")];
    vms[0].shares[0].read_only = true;
    agent.client.apply(plan(11, &vms)).unwrap();
    let written = fs::write(served(&agent, &vms[0]).join("0/file"), "");
    assert_eq!(written.unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
}

pub fn replaced() {
    let Some(agent) = host() else { return };
    let (offered, app) = (offer(&agent, ALICE, "alice/app").unwrap(), agent.path("alice/app"));
    let file = offer(&agent, ALICE, "alice/app/file").unwrap();
    fs::remove_dir_all(&app).unwrap();
    assert_refused(&agent, 1, &[(using(1, &offered, ""), "No such file")]);
    folder(&app, ALICE, ALICE, 0o755);
    let part = run(&agent, 2, &offered, "").join("0").metadata().unwrap();
    assert_eq!((part.ino(), part.uid()), (app.metadata().unwrap().ino(), ALICE));
    assert_refused(&agent, 3, &[(using(3, &file, ""), "No such file")]);

    // Alice could read her home, but has not offered it.
    fs::remove_dir(&app).unwrap();
    symlink(agent.path("alice"), &app).unwrap();
    assert_refused(&agent, 4, &[(using(4, &offered, ""), "is now a link")]);
    fs::remove_file(&app).unwrap();
    folder(&app, BOB, BOB, 0o700);
    assert_refused(&agent, 5, &[(using(5, &offered, ""), "Permission denied")]);

    mount(Some("tmpfs"), &app, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    fs::write(app.join("file"), "mounted later").unwrap();
    assert_eq!(fs::read_to_string(run(&agent, 6, &offered, "").join("0/file")).unwrap(), "mounted later");
    nix::mount::umount2(&app, nix::mount::MntFlags::MNT_DETACH).unwrap();
}

pub fn cleaning() {
    let Some(mut agent) = host() else { return };
    let [planned, old, recent] =
        ["alice/app", "alice", "alice/app/file"].map(|it| offer(&agent, ALICE, it).unwrap());
    run(&agent, 1, &planned, "");
    agent.kill();
    for (offered, days) in [(&planned, 101), (&old, 101), (&recent, 99)] {
        let used = SystemTime::now() - Duration::from_hours(24 * days);
        File::open(record(&agent, offered)).unwrap().set_modified(used).unwrap();
    }
    agent.start();
    let mut patience = Patience::new(Duration::from_secs(20));
    while record(&agent, &old).exists() {
        assert!(!patience.is_over(), "the offer is not dropped");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_refused(&agent, 2, &[(using(2, &old, ""), "repeat the command")]);
    assert!(record(&agent, &recent).exists());

    // One user's many offers push out the oldest of that user.
    let bobs = offer(&agent, BOB, "bob/app").unwrap();
    for number in 0..999 {
        let other = Offered { id: format!("folder-{number:032x}"), user: ALICE };
        fs::write(record(&agent, &other), "").unwrap();
    }
    assert_eq!(offer(&agent, ALICE, "alice").unwrap(), old);
    assert_eq!(
        [&planned, &old, &recent, &bobs].map(|it| record(&agent, it).exists()),
        [true, true, false, true]
    );
}

pub fn beside_the_last_release() {
    let (Some(agent), Some(virtiofsd)) = (host(), blixard_needs::virtiofsd()) else { return };
    let mut old = Command::new("unshare");
    old.args([
        "-Urpf",
        "--kill-child",
        "--mount-proc",
        virtiofsd,
        "--modcaps=-mknod:-setfcap",
        "--log-level=off",
    ]);
    let share = agent.path("share");
    folder(&share, 0, 0, 0o777);
    folder(&share.join("inside"), ALICE, ALICE, 0o755);
    old.arg("--socket-path").arg(agent.path("old.sock")).arg("--shared-dir").arg(&share);
    let mut old = old.spawn().unwrap();
    let has_share_as_root = || {
        let roots =
            fs::read_dir("/proc").unwrap().flatten().filter_map(|it| it.path().join("root").metadata().ok());
        let share = share.metadata().unwrap();
        roots.into_iter().any(|root| (root.dev(), root.ino()) == (share.dev(), share.ino()))
    };
    let until_it = |serves: bool| {
        let mut patience = Patience::new(Duration::from_secs(20));
        while has_share_as_root() != serves {
            assert!(!patience.is_over(), "virtiofsd does not start or end");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    until_it(true);
    let inside = offer(&agent, ALICE, "share/inside").unwrap();
    run(&agent, 1, &offer(&agent, ALICE, "alice/app").unwrap(), "");
    assert_refused(&agent, 2, &[(using(2, &inside, ""), "before the upgrade")]);
    old.kill().and_then(|()| old.wait()).unwrap();
    until_it(false);
    run(&agent, 3, &inside, "");
}
