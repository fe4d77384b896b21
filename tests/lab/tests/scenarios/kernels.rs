//! A kernel is imported once and for all, because guests boot with the init of their host.

use blixard_lab::{Host, PROGRAMS, STATE, guest_kernel};

use crate::place::{RELEASE, Release};
use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] =
    &[one_host!(a_kernel_with_another_init_runs_vms_with_all_features).only_in_lab(), release::SCENARIO];

/// Writes a bundle as the command line of 4288c88 does: it has only the modules with which a guest boots.
const MAKE_BUNDLE: &str = r#"
    blob() { blixard kernel inspect default | jq -r ".[0].$1[7:]"; }
    mkdir -p unpacked bundle/modules
    cp $blobs/$(blob digest) bundle/kernel
    printf %s $release >bundle/release
    (cd unpacked && busybox cpio -id 'modules/*') <$blobs/$(blob initramfs_digest)
    number=100
    for name in $(grep -v vmgenid unpacked/modules/order); do
        cp unpacked/modules/$name bundle/modules/$((number += 1))-$name
    done
    tar -C bundle -cf bundle.tar kernel release $(cd bundle && echo modules/*)"#;

/// Runs `import` while `node` serves `/root/node.sock` with a new state. The host then continues with that.
fn import_with(host: Host, node: &str, import: &str) {
    host.enter(&format!(
        "systemctl stop blixard-node blixard-agent
        {node} --state /root/earlier --agent /root/no-agent.sock --socket /root/node.sock --name rig0 \
            >node.log 2>&1 </dev/null &
        echo $! >node.pid"
    ));
    host.until("curl -fs --unix-socket /root/node.sock http://node/v1/kernels");
    host.enter(import);
    host.enter("kill $(cat node.pid)");
    host.until("! grep -qs . /proc/$(cat node.pid)/cmdline");
    host.enter(&format!(
        "rm -r {STATE}/node {STATE}/agent; mv earlier {STATE}/node; chown -R blixard: {STATE}/node
        systemctl start blixard-agent blixard-node"
    ));
    host.until("blixard cluster raise-level");
    host.import("busybox");
}

/// A node that acts as the last release stores an init, in the layout of all releases. This init would end at
/// once, and so would its guest.
fn a_kernel_with_another_init_runs_vms_with_all_features(host: Host) {
    host.enter(&format!("blobs={STATE}/agent/blobs release={} {MAKE_BUNDLE}", guest_kernel()));
    host.enter(&format!(
        r"LC_ALL=C sed 's/\(blixard-node-test-feature-level\)+0/\1-1/' {PROGRAMS}/blixard-node >blixard-node
        chmod +x blixard-node; echo another init >init"
    ));
    let upload =
        "curl -fs --unix-socket /root/node.sock -X POST -T bundle.tar http://node/v1/kernels?name=default";
    import_with(host, "./blixard-node --init /root/init", upload);
    assert_eq!(stored_init(host, "cat"), "another init");
    runs_vms_with_all_features(host);
}

/// The suite `release` selects its scenarios by this name.
mod release {
    use super::*;

    pub const SCENARIO: Scenario =
        one_host!(a_kernel_of_the_first_release_runs_vms_with_all_features).with_release(Release::First);

    fn a_kernel_of_the_first_release_runs_vms_with_all_features(host: Host) {
        let import =
            format!("{RELEASE}/blixard -H unix:///root/node.sock kernel import --release {}", guest_kernel());
        import_with(host, &format!("{RELEASE}/blixard-node"), &import);
        stored_init(host, &format!("cmp - {RELEASE}/blixard-init"));
        runs_vms_with_all_features(host);
    }
}

/// Passes the init in the initramfs of the default kernel to a command.
fn stored_init(host: Host, command: &str) -> String {
    let digest = host.get("/v1/kernels/default")["initramfs_digest"].as_str().unwrap().replace("sha256:", "");
    host.until(&format!("test -e {STATE}/agent/blobs/{digest}"));
    host.enter(&format!("busybox cpio -i --to-stdout init <{STATE}/agent/blobs/{digest} | {command}"))
}

fn runs_vms_with_all_features(host: Host) {
    host.enter("printf hush | blixard secret set password");
    let options =
        "--read-only --tmpfs /scratch --secret password --domainname example.org --ulimit nofile=777";
    host.run_idle("web", &options.split(' ').collect::<Vec<_>>());
    let script = "touch /scratch/a; touch /a 2>&1; cat /run/secrets/password; echo; ulimit -n
        cat /proc/sys/kernel/domainname";
    let seen = host.exec("web", &["sh", "-c", script]);
    assert_eq!(seen, "touch: /a: Read-only file system\nhush\n777\nexample.org\n");

    // The host cannot supply modules. Some kernels have this driver built in, so the test disables it.
    host.enter("blixard volume create --shared --size 16M files");
    let options = "-v files:/files --cmdline initcall_blacklist=virtio_fs_init";
    let shares = host.sh(&format!("blixard run -d --wait ready {options} busybox sleep 1000"));
    shares.refused(1, &["without the module virtiofs", "blixard kernel import"]);
}
