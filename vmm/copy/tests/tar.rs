//! Streams between this crate and the `tar` program, and back.
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, clippy::string_slice)]

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use blixard_copy::pack::{Source, pack};
use blixard_copy::place::Mode;
use blixard_copy::read::Reader;
use blixard_copy::unpack::{Destination, unpack};
use blixard_tar::write::Head;
use proptest::prelude::*;

/// Size of the sparse file.
const HOLES: u64 = 5 << 20;

fn to(path: &Path) -> Destination {
    Destination { path: path.into(), mode: Mode::Copy, keeps_owners: true, is_careful: false, name: None }
}

fn packed(path: &Path) -> Vec<u8> {
    let mut stream = vec![];
    pack(&Source::new(path, false), &mut stream).unwrap();
    stream
}

fn tar(args: &[&OsStr], input: &[u8]) -> Vec<u8> {
    let mut command = Command::new("tar");
    command.args(args).env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let (mut stdin, input) = (child.stdin.take().unwrap(), input.to_vec());
    let feeding = std::thread::spawn(move || stdin.write_all(&input));
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "tar {args:?}");
    let _closed_early = feeding.join().unwrap();
    output.stdout
}

/// Everything that a copy has to keep, by path.
fn look(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut names: BTreeMap<u64, PathBuf> = BTreeMap::new();
    let mut open = vec![root.to_owned()];
    while let Some(path) = open.pop() {
        let meta = path.symlink_metadata().unwrap();
        let short = path.strip_prefix(root).unwrap().to_owned();
        let content = if meta.is_dir() {
            open.extend(fs::read_dir(&path).unwrap().map(|file| file.unwrap().path()));
            String::new()
        } else if meta.is_symlink() {
            format!("{:?}", fs::read_link(&path).unwrap())
        } else if meta.is_file() {
            format!(
                "{:?}",
                fs::read(&path)
                    .unwrap()
                    .iter()
                    .fold(7_u64, |sum, byte| { sum.wrapping_mul(31).wrapping_add(u64::from(*byte)) })
            )
        } else {
            String::new()
        };
        names.entry(meta.ino()).or_insert_with(|| short.clone());
        let about = format!(
            "{:o} {}:{} {}.{:09} {} {content} names {}",
            meta.mode(),
            meta.uid(),
            meta.gid(),
            meta.mtime(),
            meta.mtime_nsec(),
            if meta.is_dir() { 0 } else { meta.len() },
            if meta.is_dir() { 1 } else { meta.nlink() }
        );
        found.insert(short, about);
    }
    found
}

/// A folder with one file of each kind.
fn sample(root: &Path) -> PathBuf {
    let folder = root.join("sample");
    let long = "long-name-".repeat(12);
    fs::create_dir_all(folder.join(&long).join("deep")).unwrap();
    fs::write(folder.join(&long).join("deep").join(&long), "deep").unwrap();
    fs::write(folder.join("empty"), "").unwrap();
    fs::write(folder.join("block"), [b'x'; 512]).unwrap();
    fs::write(folder.join("big"), (0..700_000_u32).flat_map(u32::to_le_bytes).collect::<Vec<_>>()).unwrap();
    fs::write(folder.join(OsStr::from_bytes(b"not-utf-8-\xff\xfe")), "bytes").unwrap();
    let longer = OsString::from_vec([b"\xff".as_slice(), &[b'y'; 150]].concat());
    fs::write(folder.join(&longer), "more bytes").unwrap();
    fs::write(folder.join("line\nbreak ü"), "name").unwrap();
    symlink("/does/not/exist", folder.join("link")).unwrap();
    symlink(&longer, folder.join("long link")).unwrap();
    fs::hard_link(folder.join("big"), folder.join("same")).unwrap();
    let holes = File::create(folder.join("holes")).unwrap();
    holes.write_all_at(b"begin", 1 << 20).unwrap();
    holes.write_all_at(b"middle", 3 << 20).unwrap();
    holes.set_len(HOLES).unwrap();
    let program = folder.join("program");
    fs::write(&program, "#!/bin/sh\n").unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o4751)).unwrap();
    let time = SystemTime::UNIX_EPOCH + Duration::new(1_234_567_890, 123_456_789);
    File::open(&program).unwrap().set_modified(time).unwrap();
    let closed = folder.join("closed");
    fs::create_dir(&closed).unwrap();
    fs::write(closed.join("file"), "read only").unwrap();
    fs::set_permissions(&closed, Permissions::from_mode(0o555)).unwrap();
    File::open(&closed).unwrap().set_modified(time).unwrap();
    folder
}

#[test]
fn a_folder_is_the_same_after_a_copy() {
    let root = tempfile::tempdir().unwrap();
    let sample = sample(root.path());
    let copy = root.path().join("copy");
    unpack(&to(&copy), packed(&sample).as_slice()).unwrap();
    assert_eq!(look(&copy), look(&sample));
    let blocks = copy.join("holes").metadata().unwrap().blocks();
    assert!(blocks * 512 < HOLES / 2, "holes stay holes: {blocks} blocks");
}

#[test]
fn the_tar_program_reads_our_archives() {
    let root = tempfile::tempdir().unwrap();
    let sample = sample(root.path());
    let there = root.path().join("there");
    fs::create_dir(&there).unwrap();
    tar(&["-xpC".as_ref(), there.as_os_str(), "-f".as_ref(), "-".as_ref()], &packed(&sample));
    assert_eq!(look(&there.join("sample")), look(&sample));
}

#[test]
fn streams_of_tar_are_read_in_all_of_its_formats() {
    let root = tempfile::tempdir().unwrap();
    let sample = sample(root.path());
    for (format, has_nanoseconds) in [("gnu", false), ("pax", true), ("oldgnu", false)] {
        let format_ = format!("--format={format}");
        let args = [&format_, "-cSC"].map(OsStr::new);
        let end = ["-f", "-", "sample"].map(OsStr::new);
        let stream = tar(&[args.as_slice(), &[root.path().as_os_str()], &end].concat(), b"");
        let there = root.path().join(format);
        fs::create_dir(&there).unwrap();
        unpack(&Destination { mode: Mode::Extract, ..to(&there) }, stream.as_slice()).unwrap();
        let whole_seconds = |found: BTreeMap<PathBuf, String>| -> Vec<(PathBuf, String)> {
            let cut = |about: String| {
                let (before, after) = about.split_once('.').unwrap();
                format!("{before}{}", &after[9..])
            };
            found.into_iter().map(|(path, about)| (path, cut(about))).collect()
        };
        if has_nanoseconds {
            assert_eq!(look(&there.join("sample")), look(&sample), "{format}");
        }
        assert_eq!(whole_seconds(look(&there.join("sample"))), whole_seconds(look(&sample)), "{format}");
    }
}

#[test]
fn a_stream_that_ends_early_is_an_error_wherever_it_ends() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join("folder");
    fs::create_dir(&folder).unwrap();
    for name in ["a", "b"] {
        fs::write(folder.join(name), [b'x'; 700]).unwrap();
    }
    let stream = packed(&folder);
    // The end marker is two blocks, of which one is enough.
    for length in (1..stream.len() - 1024).step_by(256) {
        let copy = root.path().join(length.to_string());
        let error = unpack(&to(&copy), &stream[..length]).unwrap_err();
        assert_eq!(error.source.kind(), std::io::ErrorKind::UnexpectedEof, "{length}");
        let whole = |name: &str| fs::read(copy.join(name)).is_ok_and(|content| content.len() != 700);
        assert!(!whole("a") && !whole("b"), "no half file stays");
    }
}

#[test]
fn a_guest_cannot_write_outside_of_the_destination() {
    let root = tempfile::tempdir().unwrap();
    let outside = root.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "old").unwrap();
    let build = |script: &str| {
        let folder = tempfile::tempdir_in(root.path()).unwrap();
        let script = script.replace("OUT", outside.to_str().unwrap());
        let made = Command::new("sh").arg("-ec").arg(script).current_dir(folder.path()).output().unwrap();
        assert!(made.status.success(), "{made:?}");
        made.stdout
    };
    let streams = [
        // A name above the folder.
        "mkdir d; echo new >f; tar -cPf - --transform 's,^f,d/../../outside/secret,' d f",
        // An absolute name.
        "mkdir d; echo new >f; tar -cPf - --transform 's,^f,OUT/secret,' d f",
        // A file behind a link that leads out.
        "mkdir d; ln -s OUT d/l; echo new >f; tar -cf - --transform 's,^f,d/l/secret,' d f",
        // Another name for a file outside, with new content.
        "mkdir d; echo new >f; ln f g; tar -cPf - --transform 'flags=rh;s,^f$,OUT/secret,;s,^g$,d/g,' d f g",
        // The same through a link.
        "mkdir d; ln -s OUT d/l; echo new >f; ln f g; tar -cPf - --transform 's,^f$,d/l/secret,;s,^g$,d/g,' d f g",
    ];
    for script in streams {
        let stream = build(script);
        let here = root.path().join("here");
        fs::create_dir(&here).unwrap();
        let careful = Destination { keeps_owners: false, is_careful: true, ..to(&here) };
        let result = unpack(&careful, stream.as_slice());
        let found = fs::read_to_string(outside.join("secret")).unwrap();
        assert_eq!(
            (found.as_str(), fs::read_dir(&outside).unwrap().count()),
            ("old", 1),
            "{script}: {result:?}"
        );
        assert_eq!(outside.join("secret").metadata().unwrap().nlink(), 1, "{script}");
        fs::remove_dir_all(here).unwrap();
    }
}

#[test]
fn a_guest_can_add_only_the_requested_file_to_a_folder() {
    let root = tempfile::tempdir().unwrap();
    let home = root.path().join("home");
    fs::create_dir_all(home.join(".ssh")).unwrap();
    let build = |script: &str| {
        let work = tempfile::tempdir().unwrap();
        let made = Command::new("sh").args(["-ec", script]).current_dir(&work).output().unwrap();
        assert!(made.status.success(), "{made:?}");
        made.stdout
    };
    let careful =
        Destination { is_careful: true, keeps_owners: false, name: Some(b"hosts".to_vec()), ..to(&home) };
    for script in [
        "echo x >.profile; tar -cf - .profile",
        "echo x >hosts; echo x >.profile; tar -cf - hosts .profile",
        "echo x >.profile; tar -cf - .",
        "ln -s .ssh hosts; echo x >keys; tar -cf - --transform 's,^keys,hosts/keys,' hosts keys",
    ] {
        assert!(unpack(&careful, build(script).as_slice()).is_err(), "{script}");
        assert!(!home.join(".profile").exists() && !home.join(".ssh/keys").exists(), "{script}");
    }
    fs::remove_file(home.join("hosts")).unwrap();
    unpack(&careful, build("mkdir hosts; echo x >hosts/a; tar -cf - hosts").as_slice()).unwrap();
    assert_eq!(fs::read_to_string(home.join("hosts/a")).unwrap(), "x\n");
}

#[test]
fn links_that_stay_in_the_destination_are_followed() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir_all(root.path().join("to/usr/bin")).unwrap();
    symlink("usr/bin", root.path().join("to/bin")).unwrap();
    fs::create_dir_all(root.path().join("from/bin")).unwrap();
    fs::write(root.path().join("from/bin/tool"), "tool").unwrap();
    let from = root.path().join("from");
    let stream =
        tar(&["-cC".as_ref(), from.as_os_str(), "-f".as_ref(), "-".as_ref(), "bin/tool".as_ref()], b"");
    let there = Destination { mode: Mode::Extract, ..to(&root.path().join("to")) };
    unpack(&there, stream.as_slice()).unwrap();
    assert_eq!(fs::read_to_string(root.path().join("to/usr/bin/tool")).unwrap(), "tool");
}

#[test]
fn files_from_a_guest_lose_setuid_and_setgid() {
    let root = tempfile::tempdir().unwrap();
    let sample = sample(root.path());
    let copy = root.path().join("copy");
    let careful = Destination { is_careful: true, ..to(&copy) };
    unpack(&careful, packed(&sample).as_slice()).unwrap();
    assert_eq!(copy.join("program").metadata().unwrap().mode() & 0o7777, 0o751);
}

/// The rules in the manual of `docker cp`: source, destination, and the files that are there afterwards or
/// the reason why there are none.
#[test]
fn files_are_copied_to_the_same_paths_as_in_docker_cp() {
    for (source, destination, expected) in [
        ("file", "new", Ok("new=file")),
        ("file", "new/", Err("new/")),
        ("file", "old", Ok("old=file")),
        ("file", "old/", Err("old/")),
        ("file", "folder", Ok("folder/file=file folder/kept=kept")),
        ("file", "folder/", Ok("folder/file=file folder/kept=kept")),
        ("file", "missing/new", Err("missing")),
        ("tree", "new", Ok("new/a=a")),
        ("tree", "new/", Ok("new/a=a")),
        ("tree", "old", Err("it is a file")),
        ("tree", "folder", Ok("folder/kept=kept folder/tree/a=a")),
        ("tree/.", "folder", Ok("folder/a=a folder/kept=kept")),
        ("tree/.", "new", Ok("new/a=a")),
        ("tree/", "folder", Ok("folder/kept=kept folder/tree/a=a")),
        ("file/", "new", Err("file/")),
        ("link", "new", Ok("new->file")),
        ("tree", "to-folder", Ok("folder/kept=kept folder/tree/a=a")),
        ("file", "to-new", Ok("new=file")),
        ("absent", "new", Err("absent")),
    ] {
        let root = tempfile::tempdir().unwrap();
        let (from, there) = (root.path().join("from"), root.path().join("to"));
        fs::create_dir_all(from.join("tree")).unwrap();
        fs::write(from.join("tree/a"), "a").unwrap();
        fs::write(from.join("file"), "file").unwrap();
        symlink("file", from.join("link")).unwrap();
        fs::create_dir_all(there.join("folder")).unwrap();
        fs::write(there.join("folder/kept"), "kept").unwrap();
        fs::write(there.join("old"), "old").unwrap();
        symlink("folder", there.join("to-folder")).unwrap();
        symlink("new", there.join("to-new")).unwrap();
        let mut stream = vec![];
        // `Path::join` keeps the slash at the end.
        let copied = pack(&Source::new(&from.join(source), false), &mut stream)
            .and_then(|()| unpack(&to(&there.join(destination)), stream.as_slice()));
        let what = format!("{source} to {destination}: {copied:?}");
        match expected {
            Err(reason) => {
                let error = copied.expect_err(&what);
                assert!(format!("{error} {}", error.source).contains(reason), "{what}");
                assert_eq!(fs::read_to_string(there.join("old")).unwrap(), "old", "{what}");
            }
            Ok(expected) => {
                let is_new =
                    |path: &str| !["", "folder", "to-folder", "to-new", "folder/tree", "new"].contains(&path);
                let about = |path: &PathBuf| {
                    let whole = there.join(path);
                    let link =
                        fs::read_link(&whole).map(|to| format!("{}->{}", path.display(), to.display()));
                    link.or_else(|_| {
                        Ok::<_, ()>(format!(
                            "{}={}",
                            path.display(),
                            fs::read_to_string(&whole).unwrap_or_default()
                        ))
                    })
                    .unwrap()
                };
                let files = look(&there).into_keys().filter(|path| {
                    is_new(path.to_str().unwrap()) || (path == Path::new("new") && !there.join(path).is_dir())
                });
                let mut found: Vec<String> = files.map(|path| about(&path)).collect();
                found.retain(|file| {
                    file != "old=old" && (file != "folder/kept=kept" || expected.contains("kept"))
                });
                assert_eq!(found.join(" "), expected, "{what}");
            }
        }
    }
}

#[test]
fn replacing_a_folder_removes_its_old_files() {
    let root = tempfile::tempdir().unwrap();
    let (from, there) = (root.path().join("from"), root.path().join("above/new/to"));
    fs::create_dir(&from).unwrap();
    fs::write(from.join("new"), "new").unwrap();
    let replace = Destination { mode: Mode::Replace, ..to(&there) };
    unpack(&replace, packed(&from).as_slice()).unwrap();
    fs::create_dir(there.join("old")).unwrap();
    fs::write(there.join("old/file"), "old").unwrap();
    unpack(&replace, packed(&from).as_slice()).unwrap();
    assert_eq!(look(&there), look(&from));
}

#[test]
fn a_time_before_1970_is_read_from_a_header_of_gnu_tar() {
    let stream = tar(&["--format=gnu", "--mtime=@-86400", "-cf", "-", "Cargo.toml"].map(OsStr::new), b"");
    assert_eq!(Reader::new(stream.as_slice()).next_entry().unwrap().unwrap().time.seconds, -86_400);
}

#[test]
fn the_attributes_of_a_file_are_limited_over_all_of_its_extended_headers() {
    let (name, value) = (b"user.a".to_vec(), vec![b'v'; 400_000]);
    let head =
        Head { kind: b'0', path: b"a", ..Head::default() }.encode(vec![], [(&name, &value)].into_iter());
    let (extended, own) = head.split_at(head.len() - 512);
    let read = |count| Reader::new([&extended.repeat(count), own].concat().as_slice()).next_entry().map(drop);
    read(2).unwrap();
    assert!(read(3).unwrap_err().to_string().contains("extended header"));
}

proptest! {
    #[test]
    fn damaged_archives_never_cause_a_panic(
        damage in proptest::collection::vec((0_usize..8192, any::<u8>()), 1..20), fixes in any::<bool>(),
    ) {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("folder");
        fs::create_dir(&folder).unwrap();
        File::create(folder.join("holes")).unwrap().set_len(1 << 16).unwrap();
        fs::write(folder.join("file"), [b'x'; 600]).unwrap();
        let mut stream = packed(&folder);
        for (at, byte) in damage {
            let at = at % stream.len();
            stream[at] = byte;
        }
        if fixes {
            for block in stream.as_chunks_mut::<512>().0 {
                block[148..156].fill(b' ');
                let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
                block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
            }
        }
        let there = root.path().join("there");
        fs::create_dir(&there).unwrap();
        let _any = unpack(&Destination { is_careful: true, ..to(&there) }, stream.as_slice());
        prop_assert_eq!(fs::read_dir(root.path()).unwrap().count(), 2, "nothing is written elsewhere");
    }
}
