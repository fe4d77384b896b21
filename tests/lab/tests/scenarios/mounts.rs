//! Volumes, folders, files, tmpfs and secrets inside each other.

use std::fs;

use blixard_lab::{Answer, Host, assert_no_traces};
use serde_json::json;

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(mounts_are_stacked_and_do_not_write_into_each_other),
    one_host!(a_subpath_shows_only_its_part_of_a_volume).long(),
    one_host!(a_writable_copy_outlives_its_vm_and_moves_to_a_volume).long(),
];

/// A folder of the user. In commands, `@` stands for its path.
struct Project(Host, tempfile::TempDir);

impl Project {
    fn new(host: Host, files: &[&str]) -> Self {
        let project = Self(host, tempfile::tempdir().unwrap());
        files.iter().for_each(|name| project.write(name, "local"));
        project
    }

    fn write(&self, name: &str, word: &str) {
        let path = self.1.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{word}\n")).unwrap();
    }

    fn blixard(&self, words: &str) -> Answer {
        let words = words.replace('@', self.1.path().to_str().unwrap());
        self.0.blixard(&words.split_whitespace().collect::<Vec<_>>())
    }

    /// The words that a script prints in a VM.
    fn sh(&self, vm: &str, script: &str) -> String {
        self.0.exec(vm, &["sh", "-ec", script]).split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn attach(&self, vm: &str, attachments: &serde_json::Value) {
        let patch = json!({ "attachments": attachments }).to_string();
        let (status, body) =
            self.0.request("PATCH", &format!("/v1/projects/default/vms/{vm}"), &patch).unwrap();
        assert_eq!(status, 200, "{body}");
    }
}

fn mounts_are_stacked_and_do_not_write_into_each_other(host: Host) {
    let p = Project::new(host, &["app/main", "app/data/db", "themes/new", "conf", "hosts"]);
    let many: Vec<String> = (0..100).map(|number| format!("-v stacked:/many/{number}")).collect();
    let options = "-v @/app:/app:ro,copy -v stacked:/app/data -v @/themes:/app/data/themes:ro,copy \
        -v /app/cache -v @/conf:/opt/tool/conf:ro,copy -v @/hosts:/etc/hosts:ro,copy \
        -v @/missing:/empty:ro,copy -v seeded:/etc \
        --tmpfs /app/tmp:size=1m,mode=750,uid=7 --shm-size 3m --read-only -v emptied:/usr";
    p.blixard(&format!("run -d --name stacked {options} {} busybox sleep 9999", many.join(" "))).good();
    let sh = |script| p.sh("stacked", script);
    assert_eq!(sh("cat /app/main /app/data/themes/new /opt/tool/conf /etc/hosts"), "local local local local");
    assert_eq!(sh("cd /many/99; find . /empty"), ". ./themes /empty");
    assert_eq!(sh("stat -c %a:%u /opt/tool /app/tmp; cat /etc/hostname"), "755:0 750:7 stacked");
    assert_eq!(
        sh("stat -f -c %b /app/tmp /dev/shm; grep -c ' /app/tmp .*noexec' /proc/mounts >/dev/null"),
        "256 768"
    );
    let writable = "for d in / /app /app/cache /app/data /app/data/themes /app/tmp /empty /many/0/themes; do
        if touch $d/mine 2>/dev/null; then echo $d; fi; done";
    assert_eq!(sh(writable), "/app/cache /app/data /app/tmp /many/0/themes");

    p.write("conf", "changed");
    p.blixard("update stacked -v @/conf:/opt/tool/conf:ro,copy").good();
    assert_eq!(sh("cat /opt/tool/conf"), "changed");
    p.blixard("secret set stacked @/conf").good();
    let own = json!({ "name": "stacked", "file": "own", "path": "/app/key", "uid": 7, "mode": 0o400 });
    p.attach("stacked", &json!({ "secrets": [own, { "name": "stacked", "gid": 8 }] }));
    sh("rm -r /usr/bin /usr/sbin; sync");
    p.blixard("restart -t 0 stacked").good();
    assert_eq!(sh("ls -A /usr"), "", "a volume that was emptied stays empty");
    assert_eq!(sh("cat /opt/tool/conf /app/key; ls /app/tmp"), "changed changed");
    assert_eq!(sh("stat -c %a:%u:%g /app/key /run/secrets/*"), "400:7:0 444:0:8");
    assert_eq!(sh("for d in /many/0/themes /app/data/themes /app/cache; do ls $d; done"), "mine new mine");
    p.blixard("rm -f -v stacked").good();
    p.blixard("volume rm stacked seeded emptied").good();
    p.blixard("secret rm stacked").good();
    assert_no_traces();
}

fn a_subpath_shows_only_its_part_of_a_volume(host: Host) {
    let p = Project::new(host, &[]);
    host.run_idle("whole", &["-v", "parts:/v", "-v", "unfilled:/etc:nocopy", "-v", "unused:/bin:ro"]);
    assert_eq!(p.sh("whole", "ls /etc | grep -v resolv.conf"), "hostname hosts");
    p.sh(
        "whole",
        "cd /v; mkdir public private; echo page >public/index; ln -s /bin out; ln -s /new/place link",
    );
    host.remove("whole");
    let run = |subpath: &str, rest: &str| {
        p.blixard(&format!("run --rm --mount src=parts,volume-subpath={subpath},{rest}"))
    };
    assert_eq!(run("public", "dst=/www,ro busybox ls /www").good(), "index\n");
    assert_eq!(run("public/index", "dst=/v/link -v parts:/v busybox cat /new/place").good(), "page\n");
    for (subpath, why) in [("out", "leads out of the volume"), ("missing", "subpath missing")] {
        let refused = run(subpath, "dst=/www busybox true");
        assert!(refused.code != 0 && refused.err.contains(why), "{}", refused.err);
    }
    p.blixard("volume rm parts unfilled unused").good();
    assert_no_traces();
}

fn a_writable_copy_outlives_its_vm_and_moves_to_a_volume(host: Host) {
    let p = Project::new(host, &["data/db", "conf"]);
    p.blixard("create --name copied -v @/data:/data:copy -v @/conf:/conf:copy busybox sleep 9999").good();
    p.blixard("start copied").good();
    p.sh("copied", "echo live >/data/db; echo live >/conf");
    p.write("conf", "changed");
    let updated = p.blixard("update copied -v @/conf:/conf:copy");
    assert!(updated.err.contains("blixard cp -a"), "{}", updated.err);
    assert_eq!(p.sh("copied", "cat /conf"), "live");
    p.blixard("cp -a @/conf copied:/conf").good();
    assert_eq!(p.sh("copied", "cat /conf"), "changed");

    p.blixard("stop copied").good();
    let moved = |name: &str| json!({ "volume": "moved", "path": format!("/new/{name}"), "subpath": name, "fill_from": format!("/{name}") });
    p.attach("copied", &json!({ "mounts": [moved("data"), moved("conf")] }));
    p.blixard("start --rescue copied").good();
    assert_eq!(p.sh("copied", "cat /new/data/db /new/conf"), "live changed");
    p.blixard("rm -f --keep-disk copied").good();
    p.blixard("volume rm moved").good();
    host.until("blixard volume ls --kept | grep copied");
    host.sh("blixard volume rm $(blixard volume ls --kept -q)").good();
    assert_no_traces();
}
