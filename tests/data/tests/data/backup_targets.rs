//! Targets are real places: full or read-only when they are needed, and with the files of other programs.

use crate::backups::add_target;
use crate::harness::{Case, Cluster, User, case, until};

pub const ALL: &[Case] = &[
    case!(1, a_new_cluster_restores_from_a_full_target_and_uses_it_once_it_has_room).long(),
    case!(1, a_cluster_returns_from_a_read_only_folder),
    case!(1, the_folders_of_a_nas_are_no_problem_of_a_target).long(),
];

const ADD: &str = "blixard backup target add nas $PWD/nas --key-file key";

/// Backs up the VM `db` and the state, and writes the file `key`. Returns the id of the backup.
fn back_up(c: &Cluster) -> String {
    add_target(c);
    c.run("--name db -v data:/data:size=32M img serve");
    c.good("blixard exec db put /data/file rows + sync; blixard -q backup key >key");
    let id = c.good("blixard -q backup create vm:db");
    c.good("blixard cluster backup create");
    id
}

/// Begins the daily check, and returns its problem.
fn check(user: &User) -> Option<String> {
    user.good("blixard backup target sync nas");
    until("it is checked", || user.get("/v1/backup-targets/nas")["checked_at_ms"].is_u64());
    user.get("/v1/backup-targets/nas")["problem"].as_str().map(str::to_owned)
}

fn a_new_cluster_restores_from_a_full_target_and_uses_it_once_it_has_room(c: &Cluster) {
    c.good("mkdir nas; mount -t tmpfs -o size=48M none nas");
    back_up(c);
    c.good("cat /dev/zero >nas/ballast || :; blixard backup restore vm:db --as full");
    c.has("full", "/data/file", "rows");
    // Its next backup of the state could free a block.
    c.power_off(&[1]);
    c.until("! pgrep -r R,S,D -f '^[^ ]*blixard-backup'");
    c.good("cat /dev/zero >>nas/ballast || :");
    let new = c.add_cluster(2);
    for script in [ADD, ADD, "blixard backup target ls"] {
        new.says(script, "takes no backups now");
    }
    new.good("blixard backup restore vm:db");
    new.has("db", "/data/file", "rows");
    new.fails("blixard backup create vm:db", "No space left");
    new.good("rm nas/ballast; blixard backup create vm:db");
    assert_eq!(check(&new), None);
}

fn a_cluster_returns_from_a_read_only_folder(c: &Cluster) {
    c.good("mkdir nas; mount -t tmpfs -o size=48M none nas");
    back_up(c);
    c.power_off(&[1]);
    c.until("mount -o remount,ro nas");
    let new = c.add_cluster(2);
    new.good("mkdir empty; mount -t tmpfs -o ro none empty");
    new.fails("blixard backup target add empty $PWD/empty", "Read-only file system");
    new.says(ADD, "Read-only file system");
    new.good("blixard cluster restore from $PWD/nas --key-file key --start");
    new.has("db", "/data/file", "rows");
}

fn the_folders_of_a_nas_are_no_problem_of_a_target(c: &Cluster) {
    let first = back_up(c);
    c.good(
        "mkdir nas/projects/tmp
        for folder in $(find nas -type d); do
            mkdir $folder/@eaDir; echo index >$folder/@eaDir/SYNOINDEX; echo view >$folder/.DS_Store
        done",
    );
    c.good("blixard exec db put /data/file more + sync; blixard backup create vm:db");
    c.good(format!("blixard backup verify {first}; blixard backup rm {first}"));
    assert_eq!(check(c), None);
    let new = c.add_cluster(2);
    new.good(format!("{ADD}; blixard backup restore vm:db"));
    new.has("db", "/data/file", "more");
}
