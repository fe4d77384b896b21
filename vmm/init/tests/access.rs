//! The program of init with which clients use single files and ports.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use blixard_copy::operation::{
    Answer, Attributes, CHANGES_MAX, Change, ChangeKind, Entry, FailureKind, HEADER, Kind, Operation, Record,
    Watch,
};

/// The program. Its working directory is `top`, and its home is `top/home`.
struct Program {
    child: Child,
    data: Vec<u8>,
}

impl Program {
    fn start(top: &Path, operation: &Operation) -> Self {
        let args = operation.to_args();
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard-init"));
        command.arg0(&args[0]).args(&args[1..]).env_clear().env("HOME", top.join("home")).current_dir(top);
        Self { child: command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap(), data: vec![] }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.child.stdin.as_mut().unwrap().write_all(bytes).unwrap();
    }

    fn answer(&mut self) -> Answer {
        let output = self.child.stdout.as_mut().unwrap();
        loop {
            let mut header = [0; HEADER];
            output.read_exact(&mut header).unwrap();
            let (kind, length) = Record::from_header(header).unwrap();
            let mut payload = vec![0; length];
            output.read_exact(&mut payload).unwrap();
            match kind {
                Record::Answer => return serde_json::from_slice(&payload).unwrap(),
                Record::Data => self.data.extend(payload),
            }
        }
    }

    fn rest(&mut self) -> Result<Vec<Answer>, FailureKind> {
        let mut all = vec![];
        loop {
            match self.answer() {
                Answer::Done => return Ok(all),
                Answer::Failed(failure) => return Err(failure.kind),
                other => all.push(other),
            }
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ended = self.child.kill();
        self.child.wait().unwrap();
    }
}

fn run(top: &Path, operation: Operation) -> Result<Vec<Answer>, FailureKind> {
    Program::start(top, &operation).rest()
}

fn entries(top: &Path, operation: Operation) -> Vec<Entry> {
    let entry = |answer| if let Answer::Entry(entry) = answer { *entry } else { panic!("{answer:?}") };
    run(top, operation).unwrap().into_iter().map(entry).collect()
}

fn write(top: &Path, path: &str, data: &[u8], attributes: Option<Attributes>) -> Result<(), FailureKind> {
    let mut program = Program::start(top, &Operation::Write { path: path.into(), attributes });
    if let Answer::Failed(failure) = program.answer() {
        return Err(failure.kind);
    }
    for piece in data.chunks(100_000).chain([&[][..]]) {
        program.send(&[Record::Data.header(piece.len()).as_slice(), piece].concat());
    }
    program.rest().map(drop)
}

fn moving(from: &str, to: &str) -> Operation {
    Operation::Move { from: from.into(), to: to.into() }
}

#[test]
fn a_written_file_gets_its_folders_and_is_read_back() {
    let top = tempfile::tempdir().unwrap();
    let (top, data) = (top.path(), (0..=250).cycle().take(1 << 20).collect::<Vec<u8>>());
    write(top, "~/a/b", &data, None).unwrap();
    let mode = |path| top.join(path).metadata().unwrap().mode() & 0o777;
    assert_eq!((mode("home/a"), mode("home/a/b")), (0o755, 0o644));
    let mut reading = Program::start(top, &Operation::Read("home/./a/../a/b".into()));
    assert_eq!(reading.rest(), Ok(vec![Answer::Opened { bytes: Some(1 << 20) }]));
    assert!(reading.data == data);
    fs::set_permissions(top.join("home/a/b"), fs::Permissions::from_mode(0o700)).unwrap();
    write(top, "~/a/b", b"", None).unwrap();
    assert_eq!((mode("home/a/b"), fs::read(top.join("home/a/b")).unwrap()), (0o700, vec![]));
    let mut generated = Program::start(top, &Operation::Read("/proc/version".into()));
    let bytes = Some(fs::read("/proc/version").unwrap().len() as u64);
    assert_eq!(generated.rest(), Ok(vec![Answer::Opened { bytes }]));
}

#[test]
fn a_new_file_is_removed_if_its_input_breaks_off() {
    let top = tempfile::tempdir().unwrap();
    let mut program = Program::start(top.path(), &Operation::Write { path: "a".into(), attributes: None });
    assert_eq!(program.answer(), Answer::Ready);
    program.send(&[Record::Data.header(1).as_slice(), b"x"].concat());
    assert!(top.path().join("a").exists());
    let pid = nix::unistd::Pid::from_raw(program.child.id().try_into().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGHUP).unwrap();
    program.child.stdin = None;
    assert!(program.rest().is_err() && !top.path().join("a").exists());
}

#[test]
fn an_existing_file_changes_only_when_its_input_is_complete() {
    let top = tempfile::tempdir().unwrap();
    let (top, mut old) = (top.path(), b"old content".to_vec());
    write(top, "a", &old, None).unwrap();
    fs::hard_link(top.join("a"), top.join("b")).unwrap();
    for length in [5 << 20, 3] {
        let new: Vec<u8> = (0..=250).cycle().take(length).collect();
        let mut program = Program::start(top, &Operation::Write { path: "a".into(), attributes: None });
        assert_eq!(program.answer(), Answer::Ready);
        for piece in new.chunks(100_000) {
            program.send(&[Record::Data.header(piece.len()).as_slice(), piece].concat());
        }
        program.child.stdin = None;
        assert!(program.rest().is_err() && fs::read(top.join("a")).unwrap() == old);
        write(top, "a", &new, None).unwrap();
        assert!(fs::read(top.join("b")).unwrap() == new);
        assert_eq!(fs::read_dir(top).unwrap().count(), 2);
        old = new;
    }
}

#[test]
fn a_write_replaces_only_the_attributes_with_its_prefix() {
    let top = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for (prefix, name) in [("user.a.", "old"), ("user.b.", "other"), ("user.a.", "new")] {
        let values = BTreeMap::from([(name.into(), "1".into())]);
        write(top.path(), "f", b"", Some(Attributes { prefix: prefix.into(), values })).unwrap();
    }
    let file = entries(top.path(), Operation::Stat("f".into())).remove(0);
    assert_eq!(file.attributes.keys().collect::<Vec<_>>(), ["user.a.new", "user.b.other"]);
}

#[test]
fn each_failure_has_its_kind() {
    use FailureKind::{Exists, Invalid, IsFolder, NotFolder, NotFound};
    let top = tempfile::tempdir().unwrap();
    let top = top.path();
    write(top, "folder/file", b"x", None).unwrap();
    nix::unistd::mkfifo(&top.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let watch = |path: &str| Operation::Watch(Watch { path: path.into(), ..Watch::default() });
    for (operation, kind) in [
        (Operation::Stat("none".into()), NotFound),
        (Operation::Stat("a\0b".into()), Invalid),
        (Operation::Read("folder".into()), IsFolder),
        (Operation::Read("pipe".into()), Invalid),
        (Operation::List { path: "folder/file".into(), depth: 1 }, NotFolder),
        (Operation::MakeFolder("folder".into()), Exists),
        (Operation::MakeFolder("folder/file".into()), NotFolder),
        (Operation::Remove { path: "folder".into(), recursive: false }, IsFolder),
        (Operation::Remove { path: String::new(), recursive: true }, Invalid),
        (Operation::Remove { path: "/".into(), recursive: false }, Invalid),
        (moving("none", "new/name"), NotFound),
        (moving("folder", "folder/new/inner"), Invalid),
        (watch("none"), NotFound),
        (watch("folder/file"), NotFolder),
    ] {
        assert_eq!(run(top, operation.clone()), Err(kind), "{operation:?}");
    }
    for (path, kind) in
        [("folder", IsFolder), ("new/", IsFolder), ("folder/file/a", NotFolder), ("pipe", Invalid)]
    {
        assert_eq!(write(top, path, b"", None), Err(kind), "{path}");
    }
    assert!(!top.join("new").exists() && !top.join("folder/new").exists());
}

#[test]
fn a_listing_is_sorted_and_neither_it_nor_a_removal_follows_links() {
    let top = tempfile::tempdir().unwrap();
    let top = &top.path().canonicalize().unwrap();
    for path in ["all/b/c/deep", "all/a", "outside/kept"] {
        write(top, path, b"text", None).unwrap();
    }
    symlink("../outside", top.join("all/link")).unwrap();
    let list = |depth| entries(top, Operation::List { path: "all".into(), depth });
    let names = |depth| list(depth).iter().map(Entry::name).collect::<Vec<_>>().join(" ");
    assert_eq!([names(1), names(2), names(9)], ["a b link", "a b c link", "a b c deep link"]);
    let link = list(1).remove(2);
    assert_eq!((link.kind, link.final_kind()), (Kind::Link, Kind::Folder));
    assert_eq!(Path::new(&link.link.unwrap().target), top.join("outside"));
    assert_eq!(Path::new(&entries(top, Operation::Stat("all/link/..".into()))[0].path), top);
    run(top, Operation::Remove { path: "all".into(), recursive: true }).unwrap();
    assert!(!top.join("all").exists() && top.join("outside/kept").exists());
}

#[test]
fn files_folders_and_links_move_to_another_file_system() {
    let (top, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
    write(top.path(), "folder/inner", b"1", None).unwrap();
    write(top.path(), "file", b"2", None).unwrap();
    symlink("file", top.path().join("link")).unwrap();
    for name in ["folder", "link", "file"] {
        run(top.path(), moving(name, other.path().join("new").join(name).to_str().unwrap())).unwrap();
    }
    let read = |path| fs::read_to_string(other.path().join("new").join(path)).unwrap();
    assert_eq!([read("folder/inner"), read("link")], ["1", "2"]);
    assert_eq!(fs::read_dir(top.path()).unwrap().count(), 0);
    assert_eq!(fs::read_dir(other.path().join("new")).unwrap().count(), 3);
}

fn change(kind: ChangeKind, name: &str) -> Answer {
    Answer::Change(Change { kind, name: name.into(), entry: None })
}

#[test]
fn a_recursive_watch_follows_new_and_renamed_folders() {
    let top = tempfile::tempdir().unwrap();
    let top = top.path();
    let watch = Watch { path: ".".into(), recursive: true, ..Watch::default() };
    let mut program = Program::start(top, &Operation::Watch(watch));
    assert_eq!(program.answer(), Answer::Ready);
    fs::create_dir_all(top.join("a/b")).unwrap();
    fs::write(top.join("a/b/file"), "x").unwrap();
    while program.answer() != change(ChangeKind::Written, "a/b/file") {}
    fs::rename(top.join("a"), top.join("c")).unwrap();
    while program.answer() != change(ChangeKind::Renamed, "a") {}
    assert_eq!(program.answer(), change(ChangeKind::Created, "c"));
    fs::remove_file(top.join("c/b/file")).unwrap();
    assert_eq!(program.answer(), change(ChangeKind::Removed, "c/b/file"));
}

#[test]
fn a_watcher_keeps_a_limited_number_of_changes_until_they_are_fetched() {
    let top = tempfile::tempdir().unwrap();
    let (top, id) = (top.path(), format!("test-{}", std::process::id()));
    let watch = Watch { path: ".".into(), ..Watch::default() };
    run(top, Operation::StartWatcher { id: id.clone(), watch }).unwrap();
    let fetch = || run(top, Operation::FetchChanges(id.clone()));
    fs::write(top.join("a"), "x").unwrap();
    let (first, second) = (fetch(), fetch());
    for _ in 0..CHANGES_MAX / 4 + 1 {
        fs::rename(top.join("a"), top.join("b")).unwrap();
        fs::rename(top.join("b"), top.join("a")).unwrap();
    }
    let too_many = fetch();
    fs::remove_file(top.join("a")).unwrap();
    let later = fetch();
    run(top, Operation::StopWatcher(id.clone())).unwrap();
    assert_eq!(first, Ok(vec![change(ChangeKind::Created, "a"), change(ChangeKind::Written, "a")]));
    assert_eq!((second, too_many), (Ok(vec![]), Err(FailureKind::Limit)));
    assert_eq!(later, Ok(vec![change(ChangeKind::Removed, "a")]));
    assert_eq!(fetch(), Err(FailureKind::NotFound));
}

#[test]
fn each_side_of_a_connection_can_close_its_direction_first() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    for server_first in [false, true] {
        let mut program = Program::start(Path::new("/"), &Operation::Connect(port));
        let (mut server, _) = listener.accept().unwrap();
        assert_eq!(program.answer(), Answer::Ready);
        let mut turns: [fn(&mut Program, &mut std::net::TcpStream); 2] = [
            |program, server| {
                program.send(b"request");
                program.child.stdin = None;
                assert_eq!(std::io::read_to_string(server).unwrap(), "request");
            },
            |program, server| {
                server.write_all(b"response").unwrap();
                server.shutdown(Shutdown::Write).unwrap();
                assert_eq!((program.rest(), program.data.as_slice()), (Ok(vec![]), b"response".as_slice()));
            },
        ];
        turns.rotate_left(usize::from(server_first));
        for turn in turns {
            turn(&mut program, &mut server);
        }
        assert!(program.child.wait().unwrap().success());
    }
}
