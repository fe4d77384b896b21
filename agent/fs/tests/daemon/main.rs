//! Tests of the program through its socket. `tests/file-system.sh` tests it with Linux as the guest.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

mod guest;

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use blixard_vmm_api::share::AWAIT_GROWTH;
use guest::{Guest, object};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount, umount};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;
use virtiofsd::fuse::*;
use vm_memory::ByteValued;

const AS_USER: &[&str] = &["--user", "4321:4321,77"];

/// A folder of the user, on a file system that has attributes.
fn folder() -> Option<TempDir> {
    blixard_needs::root().then(|| {
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        put(folder.path(), (4321, 4321), 0o755);
        folder
    })
}

/// Creates the file if it is missing.
fn put(path: &Path, (uid, gid): (u32, u32), mode: u32) {
    if !path.exists() {
        fs::write(path, "text").unwrap();
    }
    chown(path, Some(uid), Some(gid)).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn on_host(path: impl AsRef<Path>) -> String {
    let file = fs::symlink_metadata(path).unwrap();
    format!("{}:{} {:o}", file.uid(), file.gid(), file.mode() & 0o7777)
}

#[test]
fn the_files_of_a_user_stay_the_users_and_keep_the_owners_that_the_guest_gave_them() {
    let Some(folder) = folder() else { return };
    let path = folder.path().join("data");
    let mut guest = Guest::mount(folder.path(), AS_USER);
    put(folder.path(), (4321, 4321), 0o2755);
    assert_eq!(guest.owner(ROOT_ID), "4321:4321 2755");
    guest.chown(ROOT_ID, 999).unwrap();
    assert_eq!(on_host(folder.path()), "4321:4321 2755");
    guest.chmod(ROOT_ID, 0o2700).unwrap();
    guest.caller = (70, 71);
    guest.create(ROOT_ID, "data", 0o400).unwrap();
    assert_eq!([on_host(folder.path()), on_host(&path)], ["4321:4321 700", "4321:4321 600"]);
    assert_eq!(guest.create(ROOT_ID, "data", 0o666), Err(Errno::ESTALE));
    assert!(guest.end());

    let mut guest = Guest::mount(folder.path(), AS_USER);
    let node = guest.lookup(ROOT_ID, "data").unwrap();
    fs::write(&path, "edited").unwrap();
    assert_eq!([guest.owner(ROOT_ID), guest.owner(node)], ["999:999 2700", "70:999 400"]);
    put(&path, (4321, 4321), 0o555);
    assert_eq!(guest.owner(node), "70:999 555");
    guest.chown(node, 0).unwrap();
    assert_eq!(guest.owner(node), "0:0 555");

    let list = GetxattrIn { size: 100, padding: 0 };
    assert_eq!(guest.call(Opcode::Listxattr, node, &[list.as_slice()]), Ok(Vec::new()));
    let set = SetxattrInCompat { size: 1, flags: 0 };
    assert_eq!(
        guest.call(Opcode::Setxattr, node, &[set.as_slice(), b"user.blixard.owner\x001"]),
        Err(Errno::EPERM)
    );
    guest.call(Opcode::Setxattr, node, &[set.as_slice(), b"user.a\x001"]).unwrap();
    assert_eq!(guest.call(Opcode::Listxattr, node, &[list.as_slice()]).unwrap(), b"user.a\0");
}

#[test]
fn only_volumes_get_set_uid_programs_and_no_folder_gets_a_device() {
    let Some(folder) = folder() else { return };
    let cases = [
        (AS_USER, Ok(()), "0:0 6755", "4321:4321 755"),
        (&[][..], Err(Errno::EPERM), "0:0 755", "0:0 755"),
        (&["--set-uid"][..], Ok(()), "0:0 6755", "0:0 6755"),
    ];
    for (number, (options, result, seen, stored)) in cases.into_iter().enumerate() {
        let (mut guest, name) = (Guest::mount(folder.path(), options), number.to_string());
        assert_eq!(guest.create(ROOT_ID, &format!("new-{name}"), 0o4755).map(drop), result);
        let file = guest.create(ROOT_ID, &name, 0o755).unwrap();
        assert_eq!(guest.chmod(file.0, 0o6755), result);
        assert_eq!([guest.owner(file.0), on_host(folder.path().join(name))], [seen, stored]);
        guest.write(file, b"other").unwrap();
        assert_eq!(guest.owner(file.0), "0:0 755");
        let device = MknodIn { mode: libc::S_IFCHR | 0o666, rdev: 0x103, ..MknodIn::default() };
        assert_eq!(guest.call(Opcode::Mknod, ROOT_ID, &[device.as_slice(), b"null\0"]), Err(Errno::EPERM));
    }
    assert_eq!(on_host(folder.path().join("new-0")), "4321:4321 755");
}

#[test]
fn a_guest_has_only_the_rights_of_its_user_and_only_in_the_folder() {
    let Some(outer) = folder() else { return };
    let inner = outer.path().join("inner");
    fs::create_dir(&inner).unwrap();
    put(&inner, (4321, 4321), 0o755);
    put(&outer.path().join("beside"), (4321, 4321), 0o644);
    put(&inner.join("private"), (5, 5), 0o600);
    put(&inner.join("of-group"), (5, 77), 0o640);
    symlink(outer.path(), inner.join("link")).unwrap();
    let mut guest = Guest::mount(&inner, AS_USER);
    let [private, of_group, link] =
        ["private", "of-group", "link"].map(|it| guest.lookup(ROOT_ID, it).unwrap());
    assert_eq!(guest.open(private, libc::O_RDONLY), Err(Errno::EACCES));
    assert_eq!([guest.chown(private, 0), guest.chmod(private, 0o644)], [Err(Errno::EPERM); 2]);
    guest.open(of_group, libc::O_RDONLY).unwrap();
    assert_eq!(guest.open(of_group, libc::O_WRONLY), Err(Errno::EACCES));
    assert_eq!(guest.lookup(link, "beside"), Err(Errno::ENOTDIR));
    assert_eq!(guest.lookup(ROOT_ID, ".."), Err(Errno::EINVAL));

    let process = Path::new("/proc").join(guest.daemon.id().to_string());
    let status = fs::read_to_string(process.join("status")).unwrap();
    for line in ["Uid:\t4321\t4321\t4321\t4321", "CapPrm:\t0000000000000000", "Seccomp:\t2", "NoNewPrivs:\t1"]
    {
        assert!(status.contains(line), "{line} is not in {status}");
    }
    assert!(process.join("root/private").exists() && !process.join("cwd/../status").exists());
    // The kernel gives these files to root if the user may not trace the process.
    assert_eq!(on_host(process.join("mem")), "0:0 600");
}

#[test]
fn a_daemon_continues_with_the_open_files_and_the_owners_of_links() {
    let Some(folder) = folder() else { return };
    let mut guest = Guest::mount(folder.path(), AS_USER);
    let file = guest.create(ROOT_ID, "file", 0o644).unwrap();
    guest.caller = (70, 70);
    let link: EntryOut = object(&guest.call(Opcode::Symlink, ROOT_ID, &[b"link\0file\0"]).unwrap());
    let mut guest = guest.continued_by(Guest::command(folder.path(), AS_USER));
    guest.write(file, b"later").unwrap();
    assert_eq!(fs::read(folder.path().join("file")).unwrap(), b"later");
    assert_eq!(guest.owner(link.nodeid), "70:70 777");
}

#[test]
fn a_daemon_continues_from_the_state_of_virtiofsd() {
    let (Some(folder), Some(program)) = (folder(), blixard_needs::virtiofsd()) else { return };
    put(folder.path(), (0, 77), 0o770);
    let mut stock = Command::new(program);
    stock.args(["--fd=0", "--killpriv-v2", "--no-announce-submounts", "--log-level=error", "--shared-dir"]);
    stock.arg(folder.path());
    let mut guest = Guest::connect(stock).initialised();
    let file = guest.create(ROOT_ID, "file", 0o644).unwrap();
    let mut guest = guest.continued_by(Guest::command(folder.path(), &["--set-uid"]));
    guest.write(file, b"later").unwrap();
    assert_eq!(fs::read(folder.path().join("file")).unwrap(), b"later");

    // The extension names the supplementary group that lets this user write to the folder.
    guest.caller = (70, 70);
    let (how, group) = (MkdirIn { mode: 0o755, umask: 0 }, [16u32, 32, 1, 77].map(u32::to_le_bytes).concat());
    guest.call(Opcode::Mkdir, ROOT_ID, &[how.as_slice(), b"new\0", &group]).unwrap();
    assert_eq!(on_host(folder.path().join("new")), "70:70 755");
}

#[test]
fn a_guest_waits_until_its_volume_has_grown() {
    let Some(folder) = folder() else { return };
    let none = None::<&str>;
    let resize = |flags, size| mount(Some("tmpfs"), folder.path(), Some("tmpfs"), flags, Some(size)).unwrap();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    resize(MsFlags::empty(), "size=1m");
    let mut guest = Guest::mount(folder.path(), &["--set-uid"]);
    thread::scope(|scope| {
        scope.spawn(|| {
            thread::sleep(Duration::from_millis(300));
            resize(MsFlags::MS_REMOUNT, "size=2m");
        });
        assert_eq!(guest.create(ROOT_ID, &format!("{AWAIT_GROWTH}{}", 1 << 20), 0o600), Err(Errno::EAGAIN));
        let now: Kstatfs = object(&guest.call(Opcode::Statfs, ROOT_ID, &[]).unwrap());
        assert_eq!(now.blocks * u64::from(now.frsize), 2 << 20);
    });
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    umount(folder.path()).unwrap();
}
