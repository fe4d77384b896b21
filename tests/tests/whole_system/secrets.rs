//! Secrets in a real guest, and nowhere on its host.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_tests::patience::Patience;
use nix::unistd::{Whence, lseek};

use super::{assert_no_traces, host, remove};

/// The beginning of all values. No command and no output of the guest contains it.
const KNOWN: &str = "kn0wn-secret-7f3a91";
/// Text that the guest writes to its disk, to show that the search reads that.
const CONTROL: &str = "c0ntrol-text-52be04";
/// Bytes that are searched at once.
const CHUNK: usize = 1 << 20;

/// Whether a file contains the text. Holes are skipped, because disks of VMs are mostly that.
fn contains(path: &Path, text: &str) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let (mut buffer, mut from) = (vec![0; CHUNK + text.len()], 0);
    while let Ok(at) = lseek(&file, from, Whence::SeekData) {
        let count = file.read_at(&mut buffer, at.try_into().unwrap()).unwrap();
        let has_first = buffer[..count].contains(&text.as_bytes()[0]);
        if has_first && buffer[..count].windows(text.len()).any(|part| part == text.as_bytes()) {
            return true;
        }
        from = at + i64::try_from(CHUNK).unwrap();
    }
    false
}

/// The files below a folder that have changed since `mark` was created. Images and kernels are older.
fn changed_files(folder: &Path, mark: &Path, found: &mut Vec<PathBuf>) {
    let since = fs::metadata(mark).unwrap().modified().unwrap();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(data) = entry.metadata() else { continue };
        if data.is_dir() {
            changed_files(&entry.path(), mark, found);
        } else if data.is_file() && data.modified().unwrap() >= since {
            found.push(entry.path());
        }
    }
}

fn until(what: &str, so: impl Fn() -> bool) {
    let mut patience = Patience::new(Duration::from_secs(60));
    while !so() {
        assert!(!patience.is_over(), "not in time: {what}\n{}", host().blixard(&["secret", "ls"]).err);
        std::thread::sleep(Duration::from_millis(200));
    }
}

pub fn secrets() {
    let host = host();
    let mark = tempfile::NamedTempFile::new().unwrap();
    let set = |name: &str, end: &str| {
        host.blixard_with_input(&["secret", "set", name], format!("{KNOWN}-{end}").as_bytes()).good();
    };
    let up_to_date = || {
        let list = host.blixard(&["secret", "ls", "-o", "json"]).json();
        list.as_array().unwrap().iter().map(|secret| secret["current"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    set("key", "one");
    set("password", "two");
    // The workload notes only the ends of the values.
    let script = "note() { value=$(cat /run/secrets/key); echo ${value##*-} ${PASSWORD##*-} >>/seen; }
        trap note HUP; note; while :; do sleep 1 & wait $!; done";
    let options =
        ["--secret", "key", "--secret", "password=PASSWORD", "--secret-signal", "HUP", "--disk", "64M"];
    host.run("secrets", &options, "busybox", &["sh", "-c", script]);
    let both = ["sh", "-c", "cat /run/secrets/key; echo \" $PASSWORD\""];
    assert_eq!(host.exec("secrets", &both), format!("{KNOWN}-one {KNOWN}-two\n"));
    let seen = || host.blixard(&["exec", "secrets", "cat", "/seen"]).out;
    until("the workload has both", || seen() == "one two\n");

    set("key", "three");
    until("the workload gets the signal", || seen() == "one two\nthree two\n");
    set("password", "four");
    until("only the file is up to date", || up_to_date() == [1, 0]);
    assert_eq!(host.blixard(&["secret", "rm", "key"]).code, 4);
    assert_eq!(host.blixard(&["fork", "secrets"]).code, 4);

    host.exec("secrets", &["sh", "-c", &format!("echo {CONTROL} >/control; sync")]);
    host.blixard(&["restart", "secrets"]).good();
    until("the next start has the new values", || seen().ends_with("\nthree four\n"));
    until("both are up to date", || up_to_date() == [1, 1]);

    host.exec("secrets", &["sync"]);
    let mut files = Vec::new();
    for folder in [host.state_folder(), host.run_folder()] {
        changed_files(&folder, mark.path(), &mut files);
    }
    assert!(files.iter().any(|file| contains(file, CONTROL)), "the disk of the VM is searched: {files:#?}");
    files.retain(|file| contains(file, KNOWN));
    assert!(files.is_empty(), "{files:#?}");
    let logs = host.blixard(&["logs", "secrets"]);
    for text in [host.log(), host.inspect("secrets").to_string(), logs.out, logs.err] {
        assert!(!text.contains(KNOWN), "{text}");
    }
    remove("secrets");
    host.blixard(&["secret", "rm", "key", "password"]).good();
    assert_no_traces();
}
