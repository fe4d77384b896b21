//! The read-only layers of the hosts' root file system. All labs share them.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use blixard_lab::{PROGRAMS, SOURCE_TREE, STATE};

use crate::options::{Options, Stage};
use crate::{FOLDER, lock, mounts, output};

const UNDER_TEST: [&str; 10] = [
    "blixard",
    "blixard-agent",
    "blixard-backup",
    "blixard-fs",
    "blixard-init",
    "blixard-link",
    "blixard-names",
    "blixard-netd",
    "blixard-node",
    "blixard-rbd",
];

pub struct Layers {
    /// The files of the rig's host image.
    debian: PathBuf,
    /// Has the layers `programs`, `installed` and `imported`. They are copies, so builds do not disturb labs.
    blixard: PathBuf,
    images: PathBuf,
    _in_use: File,
}

impl Layers {
    /// Creates the layers that are missing or out of date.
    pub fn prepare(options: &Options) -> Result<Self> {
        let own = std::env::current_exe().context("cannot find this program")?;
        let (source, rig) = (Path::new(SOURCE_TREE), own.with_file_name("blixard-rig"));
        let (cache, images) = (source.join("target/lab"), source.join("target/guest-images"));
        mounts::create_folder(&cache)?;
        let others_wait = lock(&cache)?;

        let under_test = options.programs.clone().unwrap_or_else(|| own.with_file_name(""));
        let mut programs = UNDER_TEST.map(|name| (name, under_test.join(name))).to_vec();
        programs
            .extend([("blixard-vmm", own.with_file_name("blixard-lab-vmm")), ("blixard-lab", own.clone())]);
        programs.push(("blixard-witness", own.with_file_name("blixard-witness")));
        let debian: PathBuf = output(Command::new(&rig).arg("unpack"))?.into();
        if !images.join("debian.tar").exists() {
            output(Command::new(&rig).arg("guest-images").arg(&images))?;
        }
        let busybox = fs::read(images.join("busybox.tar")).context("cannot read the image busybox")?;
        let mut hasher = DefaultHasher::new();
        (&debian, busybox).hash(&mut hasher);
        for path in programs.iter().map(|(_, path)| path).chain([&source.join("nix")]) {
            hash_times(path, &mut hasher).with_context(|| {
                format!("cannot read {} (`make lab` builds all programs)", path.display())
            })?;
        }
        let blixard = cache.join(format!("{:016x}", hasher.finish()));
        if !blixard.exists() {
            remove_unused(&cache)?;
            create(&programs, &cache.join("new"))?;
            fs::rename(cache.join("new"), &blixard).context("cannot rename the new layers")?;
        }
        let in_use = File::open(&blixard).and_then(|folder| folder.lock_shared().map(|()| folder));
        drop(others_wait);
        if options.stage >= Stage::Loaded {
            import(&own, &under_test, &blixard)?;
        }
        Ok(Self { debian, blixard, images, _in_use: in_use.context("cannot lock the layers")? })
    }

    /// Gives each layer a fixed path in [`FOLDER`].
    pub fn mount(&self) -> Result<()> {
        [("debian", &self.debian), ("blixard", &self.blixard), ("images", &self.images)]
            .into_iter()
            .try_for_each(|(name, path)| mounts::bind_read_only(path, &format!("{FOLDER}/{name}")))
    }
}

fn hash_times(path: &Path, hasher: &mut DefaultHasher) -> std::io::Result<()> {
    let data = fs::metadata(path)?;
    (data.len(), data.modified()?).hash(hasher);
    if data.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| hash_times(&entry?.path(), hasher))?;
    }
    Ok(())
}

fn remove_unused(cache: &Path) -> Result<()> {
    for path in fs::read_dir(cache).context("cannot list old layers")?.flatten().map(|entry| entry.path()) {
        if File::open(&path).is_ok_and(|folder| folder.try_lock().is_ok()) {
            fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }
    Ok(())
}

fn create(programs: &[(&str, PathBuf)], new: &Path) -> Result<()> {
    let folder = new.join(format!("programs{PROGRAMS}"));
    for (name, path) in programs {
        output(Command::new("install").arg("-D").arg(path).arg(folder.join(name)))?;
    }
    let mut install = Command::new("sh");
    install
        .args(["-ec", r#". "$units/files.sh"; make_tree "$@""#, "sh"])
        .arg(folder)
        .arg(new.join("installed"));
    output(install.env("units", format!("{SOURCE_TREE}/nix/systemd"))).map(drop)
}

/// Creates the layer with the state of a host after the imports, in a lab of its own. Unpacking and hashing
/// a kernel takes several times as long as everything else at the start of a lab.
fn import(own: &Path, under_test: &Path, layers: &Path) -> Result<()> {
    let _others_wait = lock(&layers.join("installed"))?;
    if layers.join("imported").exists() {
        return Ok(());
    }
    let script = format!(
        "set -e; {PROGRAMS}/blixard-lab --role=operator; systemctl stop blixard-node; rm -rf new; mkdir new
        env -C / cp -a --parents {STATE}/node {STATE}/agent/blobs $PWD/new; mv new imported"
    );
    let mut lab = Command::new("setpriv");
    lab.arg("--pdeathsig=TERM").arg(own);
    lab.args(["--stage=unpacked", "--timeout=600", "--programs"]).arg(under_test);
    output(lab.arg(format!("--share={}:/opt/layers", layers.display())).arg(script)).map(drop)
}
