//! Stock kernels with all devices at once, under load, through snapshot, restore and fork. Then the test
//! checks that disks and memory have the data that was written.
//!
//! Needs root, a `/dev/kvm` that runs Linux, fio, iperf3: `make test-kernels` provides that in the rig, and
//! sets `BLIXARD_STOCK_KERNELS` to the names of the kernels. Without that variable the test is ignored.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, clippy::print_stdout)]

mod guest;
mod host;
mod kernel;
mod vm;

use std::path::Path;

use blixard_vmm_api::control::Request;
use libtest_mimic::{Arguments, Trial};

use guest::{Disks, MEMORY_MIB};
use host::{Net, run};
use kernel::{Installed, Kernel};
use vm::Vm;

fn main() -> std::process::ExitCode {
    let arguments = Arguments::from_args();
    let kernels = std::env::var("BLIXARD_STOCK_KERNELS").ok().filter(|names| !names.is_empty());
    let in_rig = kernels.is_some();
    let trials = kernels.as_deref().unwrap_or("cloud").split_whitespace().map(str::to_owned).map(|kernel| {
        let name = format!("a_{kernel}_kernel_under_load_loses_nothing_through_snapshot_restore_and_fork");
        let run = move || {
            assert!(in_rig, "this test runs only in the rig: make test-kernels");
            loses_nothing(&kernel);
            Ok(())
        };
        Trial::test(name, run).with_ignored_flag(!in_rig)
    });
    libtest_mimic::run(&arguments, trials.collect()).exit_code()
}

/// Runs a step of the test and prints how long it took.
fn step<T>(what: &str, act: impl FnOnce() -> T) -> T {
    let begun = std::time::Instant::now();
    let done = act();
    println!("  {what}: {:.1} s", begun.elapsed().as_secs_f32());
    done
}

fn vmm(words: &[&str]) -> String {
    run(&format!("{}/blixard-vmm", host::PROGRAMS), words)
}

fn loses_nothing(kernel: &str) {
    let scratch = tempfile::tempdir_in("/var/tmp").unwrap();
    let folder = scratch.path();
    let installed = Installed::find(kernel);
    let (kernel, root) = step("kernel and root", || {
        std::thread::scope(|scope| {
            let root = scope.spawn(|| guest::root(&installed, folder));
            (Kernel::prepare(&installed, folder), root.join().unwrap())
        })
    });
    let disks = Disks::new(folder, "parent");
    let net = Net::new("parent");
    let start = |net: &Net, name: &str, words: &[&str], disks: &Disks| {
        let devices = guest::devices(folder, name, &root, disks);
        let words: Vec<&str> = words.iter().copied().chain(devices.iter().map(String::as_str)).collect();
        Vm::start(net, folder, name, &words)
    };
    let (memory, image) = (MEMORY_MIB.to_string(), kernel.kernel.to_str().unwrap());
    let parameters = std::env::var("BLIXARD_STOCK_PARAMETERS").unwrap_or_default();
    let cmdline = format!("console=ttyS0 reboot=a panic=-1 quiet {parameters}");
    let mut boot =
        vec!["run", "--kernel", image, "--initramfs", kernel.initramfs.to_str().unwrap(), "--vcpus", "2"];
    let init = format!("{}/blixard-init", host::PROGRAMS);
    boot.extend(["--init", &init, "--memory", &memory, "--cmdline", &cmdline]);
    // KVM can record written pages in two ways. Test one with the cloud kernel and the other with the rest.
    if kernel.release.contains("cloud") {
        boot.push("--write-rings");
    }
    let parent = start(&net, "parent", &boot, &disks);
    step("boot", || parent.ready());
    assert_eq!(
        parent.exec("uname -r; nproc").split_whitespace().collect::<Vec<_>>(),
        [kernel.release.as_str(), "2"]
    );
    step("set up", || guest::set_up(&parent));
    // This stream stays open during all of the following steps.
    let mut stream = parent.begin("cat");
    let mut echo = |text: &str| {
        stream.write(text.as_bytes());
        assert_eq!(stream.read(text.len()), text.as_bytes());
    };
    echo("before");
    step("load", || guest::works(&parent));
    parent.ask(&Request::SetBalloon { mib: 64 });

    let file = |name: &str| folder.join(name).to_str().unwrap().to_owned();
    let files =
        |name: &str| format!("{},{}", file(&format!("{name}.state")), file(&format!("{name}.memory")));
    // Between Pause and Resume, memory and disks belong to the same moment, because nothing writes to the
    // disks.
    let snapshot = |name: &str, kind: &[&str]| {
        parent.ask(&Request::Pause);
        let copies = disks.copy(folder, name);
        let (state, memory) = (file(&format!("{name}.state")), file(&format!("{name}.memory")));
        println!("  {}", vmm(&[&["snapshot", parent.control(), &state, &memory], kind].concat()).trim());
        parent.ask(&Request::Resume);
        copies
    };
    let full = step("full snapshot", || snapshot("full", &[]));
    echo("behind a snapshot");
    step("load", || guest::works(&parent));
    let ahead = step("snapshot with a copy ahead", || snapshot("ahead", &["--pre-copy"]));
    step("load", || guest::works(&parent));

    let nets = ["left", "right"].map(Net::new);
    let done = guest::rounds(&parent);
    let children = step("fork", || {
        let (saved, memory) = (snapshot("fork", &[]), files("fork"));
        let fork = |(name, net): (&&str, &Net)| {
            start(net, name, &["run", "--restore", &memory], &saved.copy(folder, name))
        };
        let children: Vec<Vm> = ["left", "right"].iter().zip(&nets).map(fork).collect();
        children.iter().for_each(Vm::ready);
        children
    });
    echo("behind a fork");
    let before = net.bytes();
    let [left, right] = [&children[0], &children[1]];
    step("load of all", || at_once([&parent, left, right].map(|vm| || guest::works(vm))));
    let after = net.bytes();
    let tells = || parent.exec("cat /dev/shm/iperf.log; ping -c 3 10.9.0.1 || true");
    assert!(after.iter().zip(before).all(|(after, before)| *after > before), "{after:?} bytes\n{}", tells());
    let counts = parent.stats();
    assert_eq!((counts["net.nic0.kernel_served"], counts["net.nic0.kernel_refusals"]), (1, 0));
    assert!(counts["balloon.actual_bytes"] >= 64 << 20, "the balloon of the parent");
    for (name, child) in [("left", left), ("right", right)] {
        assert!(guest::rounds(child) > done, "its load must continue where it was");
        assert_eq!(child.exec("hostname").trim(), name);
    }
    step("check of all", || at_once([&parent, left, right].map(|vm| || guest::is_whole(vm))));
    let random = |vm: &Vm| vm.exec("head -c 16 /dev/urandom | sha256sum");
    assert_ne!(random(left), random(right), "children must get different random numbers");
    drop((children, nets));
    echo("in the end");
    stream.end();

    let (full_files, ahead_files) = (files("full"), files("ahead"));
    let goes_on = |name: &str, disks: &Disks, words: &[&str]| {
        let net = Net::new(name);
        let vm = start(&net, name, words, disks);
        step("restore", || vm.ready());
        let done = guest::rounds(&vm);
        step("load of a restored VM", || guest::works(&vm));
        assert!(guest::rounds(&vm) > done);
        assert_eq!(vm.exec("hostname").trim(), name);
        let (guest, host) = (vm.exec("date +%s"), run("date", &["+%s"]));
        let [guest, host] = [guest, host].map(|text| text.trim().parse::<i64>().unwrap());
        assert!((guest - host).abs() < 10, "the clock of the guest: {guest}, that of the host: {host}");
        step("check of a restored VM", || guest::is_whole(&vm));
        ends_well(vm, disks);
    };
    let acts: [Box<dyn FnOnce() + Send>; 3] = [
        Box::new(|| step("end of the parent", || ends_well(parent, &disks))),
        Box::new(|| goes_on("restored-ahead", &ahead, &["run", "--restore", &ahead_files])),
        Box::new(|| goes_on("restored-full", &full, &["run", "--restore", &full_files])),
    ];
    at_once(acts);
    drop(net);
}

/// Runs all of these at the same time, because most of a check is waiting. If several fail, the first failure
/// is passed on to the caller.
fn at_once<const N: usize>(acts: [impl FnOnce() + Send; N]) {
    std::thread::scope(|scope| {
        for thread in acts.map(|act| scope.spawn(act)) {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    });
}

/// Shuts a VM down. Then checks from the host that its volume is a clean file system with the known content.
fn ends_well(vm: Vm, disks: &Disks) {
    vm.ask(&Request::Stop);
    let said = vm.said();
    assert_eq!(vm.ends(), 0, "{said}");
    has_known_content(&disks.0[0], "/upper/root/known");
    has_known_content(&disks.0[2], "/known");
}

fn has_known_content(disk: &Path, path: &str) {
    let disk = disk.to_str().unwrap();
    run("e2fsck", &["-fn", disk]);
    let found = format!("{disk}.known");
    run("debugfs", &["-R", &format!("dump {path} {found}"), disk]);
    assert!(std::fs::read(&found).unwrap() == *guest::WRITTEN, "{disk} must have {path} as it was written");
}
