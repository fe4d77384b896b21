//! Deliveries between two folders.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::PathBuf;

use super::*;

/// The client has `local`, and the guest has `store`.
struct Sides(tempfile::TempDir, &'static str);

impl Sides {
    fn new(store: &'static str, files: &[&str]) -> Self {
        let sides = Self(tempfile::tempdir().unwrap(), store);
        fs::create_dir(sides.path("store")).unwrap();
        files.iter().for_each(|name| sides.write(&format!("local/{name}"), "first"));
        sides
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    fn read<const N: usize>(&self, names: [&str; N]) -> [String; N] {
        names.map(|name| fs::read_to_string(self.path("store").join(name)).unwrap_or("missing".into()))
    }

    fn ask(&self, step: Step, subpath: &str, input: &[u8]) -> Result<Vec<u8>, CopyError> {
        let request = Delivery { step, store: self.1.into(), subpath: subpath.into(), digest: "d".into() };
        let mut answer = vec![];
        Delivery::from_args(&request.to_args()).unwrap().run(&self.path("store"), input, &mut answer)?;
        Ok(answer)
    }

    /// Returns the original, the answer to its offer, and the input of the second step.
    fn offer(&self, subpath: &str) -> (Original, Vec<u8>, Vec<u8>) {
        let original = Original::at(&self.path("local").join(subpath)).unwrap();
        let (mut first, mut second) = (vec![], vec![]);
        original.send(&[], &mut first).unwrap();
        let answer = self.ask(Step::Offer, subpath, &first).unwrap();
        original.send(&answer, &mut second).unwrap();
        (original, answer, second)
    }

    /// Returns the conflicts.
    fn deliver(&self, subpath: &str) -> String {
        let (original, mut answer, files) = self.offer(subpath);
        if original.is_wanted(&answer) {
            answer = self.ask(Step::Deliver, subpath, &files).unwrap();
        }
        original.conflicts(&answer).iter().map(|path| path.to_str().unwrap()).collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn only_local_changes_are_sent_and_no_deletion_crosses() {
    let sides = Sides::new("/v", &["a/conf", "a/db", "a/log", "a/stale"]);
    sides.write("local/a/large", &"x".repeat(3 << 20));
    let _socket = std::os::unix::net::UnixListener::bind(sides.path("local/a/socket")).unwrap();
    assert_eq!(sides.deliver("a"), "");
    sides.write("store/a/db", "live");
    fs::remove_file(sides.path("store/a/log")).unwrap();
    fs::remove_file(sides.path("local/a/stale")).unwrap();
    sides.write("local/a/conf", "second");
    sides.write("local/a/new/file", "new");
    assert!(sides.offer("a").2.len() < 20_000);
    assert_eq!(sides.deliver("a"), "");
    let files = sides.read(["a/conf", "a/db", "a/log", "a/stale", "a/new/file"]);
    assert_eq!(files, ["second", "live", "missing", "first", "new"]);
}

#[test]
fn a_file_that_both_sides_have_changed_prevents_all_changes_until_they_agree() {
    let sides = Sides::new("/v", &["a/one", "a/two"]);
    sides.deliver("a");
    sides.write("local/a/one", "second");
    sides.write("local/a/two", "second");
    let (_, _, files) = sides.offer("a");
    sides.write("store/a/two", "live");
    assert!(sides.ask(Step::Deliver, "a", &files).unwrap().contains(&CONFLICT));
    assert_eq!(sides.deliver("a"), "two");
    assert_eq!(sides.read(["a/one", "a/two"]), ["first", "live"]);
    sides.write("store/a/two", "second");
    assert_eq!(sides.deliver("a"), "");
    assert_eq!(sides.read(["a/one"]), ["second"]);
}

#[test]
fn a_mounted_file_keeps_its_inode_and_a_mode_that_the_guest_has_chosen() {
    let sides = Sides::new("/v", &["conf"]);
    let chmod = |name, mode| tree::set_access(&sides.path(name), None, None, Some(mode)).unwrap();
    let found = || sides.path("store/conf").metadata().map(|it| (it.ino(), it.mode() & 0o777)).unwrap();
    sides.deliver("conf");
    let (inode, _) = found();
    chmod("local/conf", 0o750);
    sides.deliver("conf");
    assert_eq!(found(), (inode, 0o750));
    chmod("store/conf", 0o600);
    sides.write("local/conf", "2");
    sides.deliver("conf");
    assert_eq!(found(), (inode, 0o600));
    assert_eq!(sides.read(["conf"]), ["2"]);
}

#[test]
fn a_read_only_copy_becomes_equal_to_its_original() {
    let sides = Sides::new(READ_ONLY, &["a/gone", "a/folder/file", "a/file"]);
    sides.deliver("a");
    fs::remove_dir_all(sides.path("local/a")).unwrap();
    sides.write("local/a/folder", "a file now");
    sides.write("local/a/file/inner", "in a folder");
    assert_eq!(sides.deliver("a"), "");
    assert_eq!(sides.read(["a/gone", "a/folder", "a/file/inner"]), ["missing", "a file now", "in a folder"]);
}

#[test]
fn an_outer_copy_leaves_the_data_of_an_inner_one_alone() {
    let sides = Sides::new("/v", &["a/conf", "a/data/db"]);
    sides.deliver("a/data");
    sides.write("store/a/data/db", "live");
    assert_eq!(sides.deliver("a"), "");
    assert_eq!(sides.read(["a/conf", "a/data/db"]), ["first", "live"]);
}

#[test]
fn nothing_is_written_through_a_link_of_the_guest() {
    let sides = Sides::new("/v", &["a/in/file"]);
    sides.deliver("a");
    fs::rename(sides.path("store/a/in"), sides.path("store/other")).unwrap();
    symlink("../other", sides.path("store/a/in")).unwrap();
    sides.write("local/a/in/new", "new");
    assert_eq!(sides.deliver("a"), "in/new");
    assert_eq!(sides.read(["other/new"]), ["missing"]);
}

#[test]
fn a_delivery_that_is_cut_off_changes_nothing() {
    let sides = Sides::new("/v", &["a/one", "a/two"]);
    let (_, _, files) = sides.offer("a");
    for length in (0..files.len() - 1024).step_by(97) {
        assert!(sides.ask(Step::Deliver, "a", &files[..length]).is_err(), "{length}");
        assert!(!sides.path("store/a").exists());
    }
    assert!(Store(&sides.path("store")).digests().unwrap().is_empty());
}

#[test]
fn a_committed_change_is_completed_after_a_crash() {
    let sides = Sides::new("/v", &[]);
    sides.write("store/a/half", "sec");
    for (name, text) in
        [("content/half", "second"), ("content/new", "new"), ("subpath", "a"), ("digests", "d a")]
    {
        sides.write(&format!("store/.blixard/ready/{name}"), text);
    }
    let top = sides.path("store");
    Store(&top).complete().unwrap();
    assert_eq!(sides.read(["a/half", "a/new"]), ["second", "new"]);
    assert!(!Store(&top).is_interrupted());
}

#[test]
fn adopted_data_does_not_get_the_stale_files_of_the_client() {
    let sides = Sides::new("/v", &["a/conf", "a/db", "a/log"]);
    let adopt = || Store(&sides.path("store")).adopt("a".as_ref(), &sides.path("old")).unwrap();
    sides.write("old/conf", "first");
    sides.write("old/db", "live");
    adopt();
    assert_eq!(sides.deliver("a"), "db log");
    sides.write("old/log", "later");
    adopt();
    sides.write("local/a/conf", "second");
    assert_eq!(sides.deliver("a"), "");
    assert_eq!(sides.read(["a/conf", "a/db", "a/log"]), ["second", "live", "missing"]);
}
