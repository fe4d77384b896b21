//! The model: which image and data each VM must see, and how often each job may run. It does no I/O.

use std::collections::BTreeMap;

pub type Project = &'static str;

/// The administrator works in the first project, and the holder of a token in the second.
pub const PROJECTS: [Project; 2] = ["default", "team"];
/// What a guest reads from a new disk.
pub const EMPTY: &str = "-";

#[derive(Clone, Default)]
pub struct Model {
    /// By name, which is unique across projects.
    pub vms: BTreeMap<String, Vm>,
    /// The volumes for the folders of removed compose services, by the name of their VM.
    pub folders: BTreeMap<String, Volume>,
    pub jobs: BTreeMap<String, Job>,
    /// The version that the name `app` has in each project, unless it may be gone.
    pub images: BTreeMap<Project, String>,
}

#[derive(Clone, Default)]
pub struct Vm {
    pub project: Project,
    pub name: String,
    /// The cluster chooses it. A VM that is created again has another one.
    pub id: Option<String>,
    /// The application whose file describes it.
    pub application: Option<String>,
    /// The scheduler chooses it. After that, only a move or a failover may change it.
    pub host: Option<u32>,
    /// A more important VM may preempt it.
    pub may_move: bool,
    /// A restored cluster has adopted it, and may refuse to restart it for a move.
    pub is_adopted: bool,
    /// It may lose its disk with its host.
    pub is_disposable: bool,
    /// It must have a standby copy.
    pub has_standby: bool,
    pub is_running: bool,
    pub disk: Disk,
    /// The image from an update. Until the next start, copies of the disk have the earlier one.
    pub next_image: Option<String>,
    pub volume: Option<Volume>,
    pub snapshot: Option<Snapshot>,
    /// The kept disk from its last restore.
    pub replaced: Option<Disk>,
}

#[derive(Clone, Default)]
pub struct Disk {
    pub image: String,
    pub word: String,
}

#[derive(Clone)]
pub struct Volume {
    pub name: String,
    pub word: String,
    /// Name and word of its last snapshot.
    pub snapshot: Option<(String, String)>,
}

#[derive(Clone)]
pub struct Snapshot {
    pub name: String,
    pub disk: Disk,
    pub has_memory: bool,
    pub volume_word: Option<String>,
}

#[derive(Clone)]
pub struct Job {
    pub project: Project,
    pub name: String,
    /// Its own network, as long as it waits for `job run`.
    pub waits_in: Option<String>,
    pub starts_max: usize,
}

impl Vm {
    pub fn new(project: Project, name: String, image: String) -> Self {
        Self { project, name, is_running: true, disk: Disk { image, word: EMPTY.into() }, ..Self::default() }
    }

    /// Whether `run` has created it.
    pub fn is_single(&self) -> bool {
        self.application.is_none()
    }

    /// What its guest reads from the image, the disk and the volume.
    pub fn view(&self) -> [&str; 3] {
        [&self.disk.image, &self.disk.word, self.volume.as_ref().map_or(EMPTY, |volume| &volume.word)]
    }

    pub fn write(&mut self, word: &str) {
        self.disk.word = word.into();
        if let Some(volume) = &mut self.volume {
            volume.word = word.to_uppercase();
        }
    }

    pub fn take_snapshot(&mut self, name: String, has_memory: bool) {
        let volume_word = self.volume.as_ref().map(|volume| volume.word.clone());
        self.snapshot = Some(Snapshot { name, disk: self.disk.clone(), has_memory, volume_word });
    }

    /// Takes this disk with its image, and returns the previous one.
    pub fn attach(&mut self, disk: Disk) -> Disk {
        self.next_image = None;
        std::mem::replace(&mut self.disk, disk)
    }

    pub fn restore(&mut self, snapshot: Snapshot) {
        self.replaced = Some(self.attach(snapshot.disk));
        self.is_running |= snapshot.has_memory;
        if let (Some(volume), Some(word)) = (&mut self.volume, snapshot.volume_word) {
            volume.word = word;
        }
    }

    /// Its disk and its snapshot stay on the lost host.
    pub fn fail_over_to(&mut self, host: u32) {
        self.move_to(host);
        (self.disk.word, self.snapshot) = (EMPTY.into(), None);
    }

    /// Only its snapshots stay on the lost host.
    pub fn fail_over_with_copy(&mut self, host: u32) {
        self.move_to(host);
        self.snapshot = None;
        self.volume.iter_mut().for_each(|volume| volume.snapshot = None);
    }

    /// Only its kept disk stays on the old host.
    pub fn move_to(&mut self, host: u32) {
        (self.host, self.replaced) = (Some(host), None);
    }
}

impl Job {
    /// The VMs of its run, including one more than any job of the model may have.
    pub fn attempts(&self) -> [String; 3] {
        ["1", "1-2", "1-3"].map(|attempt| format!("{}-{attempt}", self.name))
    }
}

impl Model {
    pub fn vms(&self, fits: impl Fn(&Vm) -> bool) -> Vec<Vm> {
        self.vms.values().filter(|vm| fits(vm)).cloned().collect()
    }

    /// All data stays. The cluster loses only what `docs/how-to/back-up.md` lists.
    pub fn restore_backup(&mut self, backup: &Self) {
        self.images.clear();
        for job in self.jobs.values_mut().filter(|job| !backup.jobs.contains_key(&job.name)) {
            job.waits_in = None;
        }
        for vm in self.vms.values_mut() {
            let earlier = backup.vms.get(&vm.name).filter(|earlier| earlier.id == vm.id);
            vm.may_move &= earlier.is_some();
            vm.is_adopted |= earlier.is_none();
            let known = earlier.and_then(|vm| Some(&vm.snapshot.as_ref()?.name));
            vm.snapshot.take_if(|snapshot| snapshot.volume_word.is_some() && known != Some(&snapshot.name));
        }
    }
}
