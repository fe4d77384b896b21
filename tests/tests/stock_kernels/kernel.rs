//! Finds stock kernels on the host, and prepares them for a guest as `blixard kernel import` does.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use blixard_images::build_initramfs;
use blixard_images::kernel::{KernelLimits, collect_kernel, read_kernel_bundle, write_kernel_bundle};

use crate::host::run;

/// The folder of the unpacked kernel from Debian's backports, if there is one.
const BACKPORTS: &str = "/opt/backports";

/// A kernel as Debian installs it.
pub struct Installed {
    image: PathBuf,
    modules: PathBuf,
}

impl Installed {
    /// The kernel called `cloud`, `generic` or `backports`.
    pub fn find(name: &str) -> Self {
        let (boot, modules) = match name {
            "backports" => (format!("{BACKPORTS}/boot"), format!("{BACKPORTS}/lib/modules")),
            _ => ("/boot".into(), "/lib/modules".into()),
        };
        let releases = fs::read_dir(&modules).unwrap_or_else(|e| panic!("{name} kernel: {modules}: {e}"));
        let mut names = releases.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let release =
            names.find(|release| name == "backports" || (name == "cloud") == release.contains("cloud"));
        let release = release.unwrap_or_else(|| panic!("no {name} kernel in {modules}"));
        let image = Path::new(&boot).join(format!("vmlinuz-{release}"));
        Self { image, modules: Path::new(&modules).join(&release) }
    }

    /// Drivers of persistent memory, uncompressed and in load order. Guests do not get them by default.
    pub fn pmem_modules(&self) -> Vec<(String, Vec<u8>)> {
        // List all files at once: the folder may be on the host of the rig, where each access costs a round
        // trip.
        let found = run("find", &[self.modules.to_str().unwrap(), "-name", "*.ko*"]);
        let files: Vec<&str> = found.lines().collect();
        let mut modules = vec![];
        let mut seen = BTreeSet::new();
        for name in ["virtio_pmem", "nd_pmem"] {
            add_module(&files, name, &mut seen, &mut modules);
        }
        modules
    }
}

/// A kernel that is ready for VMs.
pub struct Kernel {
    /// Its version, as `uname -r` shows it.
    pub release: String,
    /// The kernel, unpacked.
    pub kernel: PathBuf,
    /// Its initramfs: the modules for all guests.
    pub initramfs: PathBuf,
}

impl Kernel {
    /// Prepares the kernel in `folder`.
    pub fn prepare(installed: &Installed, folder: &Path) -> Self {
        let files = collect_kernel(&installed.image, &installed.modules).unwrap();
        let mut bundle = vec![];
        write_kernel_bundle(&files, &mut bundle).unwrap();
        let mut bundle =
            read_kernel_bundle(&mut bundle.as_slice(), folder, &KernelLimits::default()).unwrap();
        let kernel = folder.join("kernel");
        io::copy(&mut bundle.kernel, &mut File::create(&kernel).unwrap()).unwrap();
        let initramfs = folder.join("initramfs");
        build_initramfs(None, &bundle.modules, &mut File::create(&initramfs).unwrap()).unwrap();
        Self { release: bundle.release, kernel, initramfs }
    }
}

/// Adds a module after those that it needs. A built-in module has no file and is skipped.
fn add_module(files: &[&str], name: &str, seen: &mut BTreeSet<String>, to: &mut Vec<(String, Vec<u8>)>) {
    let name = name.replace('-', "_");
    if !seen.insert(name.clone()) {
        return;
    }
    let is_it = |path: &&str| {
        let file = path.rsplit('/').next().unwrap();
        file.split(".ko").next().unwrap().replace('-', "_") == name
    };
    let Some(path) = files.iter().copied().find(is_it) else { return };
    for needed in run("modinfo", &["-F", "depends", path]).trim().split(',').filter(|name| !name.is_empty()) {
        add_module(files, needed, seen, to);
    }
    let bytes = match path.ends_with(".xz") {
        true => run_bytes("busybox", &["xzcat", path]),
        false => fs::read(path).unwrap(),
    };
    to.push((format!("{:02}-{name}.ko", to.len()), bytes));
}

fn run_bytes(program: &str, args: &[&str]) -> Vec<u8> {
    let output = std::process::Command::new(program).args(args).output().unwrap();
    assert!(output.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}
