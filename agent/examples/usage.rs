//! Measures how long the agent reads the counters of many VMs: `usage CGROUP FOLDER [VMS]` creates the cgroup
//! `CGROUP` with a leaf for each VM, and their volumes in `FOLDER`. Neither may exist yet. The peer opens,
//! reads and closes the same files, and parses nothing. Needs root and cgroup v2.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use blixard_agent::cgroup::{self, CgroupTree, Limits};
use blixard_agent::disk::file::FileDisks;
use blixard_agent::usage;
use blixard_agent_api::usage::Scope;
use blixard_vmm_api::VmId;

/// Number of samples.
const RUNS: usize = 15;

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> Outcome<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let (root, folder, count) = match words.as_slice() {
        [root, folder] => (Path::new(root), Path::new(folder), 1000),
        [root, folder, count] => (Path::new(root), Path::new(folder), count.parse::<u128>()?),
        _ => return Err("usage CGROUP FOLDER [VMS]".into()),
    };
    if root.exists() || folder.exists() {
        return Err("CGROUP and FOLDER must not exist yet".into());
    }
    let vms: Vec<VmId> = (1..=count).map(VmId::from_u128).collect();
    let measured = measure(root, folder, &vms);
    // After a failure, not all of them exist.
    for vm in &vms {
        fs::remove_dir(CgroupTree::of_others(root).leaf(*vm)).ok();
    }
    fs::remove_dir(root).ok();
    fs::remove_dir_all(folder).ok();
    measured
}

fn measure(root: &Path, folder: &Path, vms: &[VmId]) -> Outcome<()> {
    let tree = CgroupTree::open(root)?;
    fs::create_dir_all(folder)?;
    let volumes = FileDisks::open(folder)?;
    let disks: Vec<PathBuf> = vms.iter().map(|vm| folder.join(format!("volumes/{vm}.img"))).collect();
    let home = cgroup::own()?;
    let used = vms.iter().zip(&disks).try_for_each(|(vm, disk)| work_in(&tree, *vm, disk));
    fs::write(home.join("cgroup.procs"), "0")?;
    used?;

    let all = ["cpu.stat", "memory.current", "memory.stat", "io.stat"];
    let rows: [(Scope, &[&str], &[PathBuf]); 2] =
        [(Scope::Cpu, &["cpu.stat"], &[]), (Scope::All, &all, &disks)];
    for (scope, names, disks) in rows {
        let mut files = Vec::new();
        for leaf in vms.iter().map(|vm| tree.leaf(*vm)) {
            files.extend(names.iter().map(|name| leaf.join(name)));
        }
        let (mut ours, mut peer) = (Vec::new(), Vec::new());
        for _ in 0..RUNS {
            let begin = Instant::now();
            let read = usage::read(&tree, &volumes, scope)?;
            ours.push(begin.elapsed().as_secs_f64() * 1000.0);
            if read.vms.iter().filter(|vm| vm.cpu_us.is_some()).count() != vms.len() {
                return Err("the reading lacks VMs".into());
            }
            let begin = Instant::now();
            read_plainly(&files, disks)?;
            peer.push(begin.elapsed().as_secs_f64() * 1000.0);
        }
        let (ours, peer, count) = (median(ours), median(peer), files.len() + disks.len());
        let ratio = ours / peer;
        writeln!(
            io::stdout(),
            "{scope:?}, {count} files: {ours:.1} ms, peer {peer:.1} ms, ratio {ratio:.2}"
        )?;
    }
    Ok(())
}

/// Creates the leaf of a VM and writes its volume from inside, so that the kernel has something to count.
fn work_in(tree: &CgroupTree, vm: VmId, disk: &Path) -> Outcome<()> {
    tree.create(vm, &Limits::of(1, 128))?;
    fs::write(tree.leaf(vm).join("cgroup.procs"), "0")?;
    let mut file = File::create(disk)?;
    file.write_all(&[1; 4096])?;
    Ok(file.sync_data()?)
}

fn read_plainly(files: &[PathBuf], disks: &[PathBuf]) -> io::Result<()> {
    let mut buffer = [0; 16 << 10];
    for path in files {
        std::hint::black_box(File::open(path)?.read(&mut buffer)?);
    }
    disks.iter().try_for_each(|path| fs::metadata(path).map(drop))
}

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples.get(samples.len() / 2).copied().unwrap_or(f64::NAN)
}
