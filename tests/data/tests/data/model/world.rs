//! A cluster and its model, with the choices and checks that commands share.

use std::thread;
use std::time::Duration;

use super::dice::Dice;
use super::expected::{Job, Model, PROJECTS, Project, Vm};
use crate::harness::{Cluster, User, host_in, until};

pub struct World<'a> {
    pub cluster: &'a Cluster,
    pub model: Model,
    /// The model at the time of the backup, until that is restored.
    pub backup: Option<Model>,
    pub dice: Dice,
    member: User,
    names: u32,
}

impl<'a> World<'a> {
    pub fn new(cluster: &'a Cluster, seed: u64) -> Self {
        let member = cluster.member(PROJECTS[1], "user").on(2);
        Self { cluster, model: Model::default(), backup: None, dice: Dice(seed), member, names: 0 }
    }

    pub fn user(&self, project: Project) -> &User {
        if project == PROJECTS[0] { self.cluster } else { &self.member }
    }

    /// The two users talk to different nodes. After this, each sees what the other has done.
    pub fn catch_up(&self) {
        PROJECTS.into_iter().for_each(|project| self.user(project).catch_up());
    }

    pub fn new_name(&mut self, prefix: &str) -> String {
        self.names += 1;
        format!("{prefix}{}", self.names)
    }

    pub fn any_project(&mut self) -> Project {
        self.dice.pick(PROJECTS).unwrap()
    }

    pub fn any_vm(&mut self, fits: impl Fn(&Vm) -> bool) -> Option<Vm> {
        self.dice.pick(self.model.vms(fits))
    }

    /// The version of the project's image `app`. Both projects use this name.
    pub fn image(&mut self, project: Project) -> String {
        self.model.images.get(project).cloned().unwrap_or_else(|| self.new_image(project))
    }

    pub fn new_image(&mut self, project: Project) -> String {
        let version = self.new_name("version");
        self.user(project).image("app", &version);
        self.model.images.insert(project, version.clone());
        version
    }

    #[track_caller]
    pub fn blixard(&self, project: Project, words: impl AsRef<str>) {
        self.user(project).good(format!("blixard {}", words.as_ref()));
    }

    /// Runs a command that may be repeated. Sometimes a first client is killed on the way.
    #[track_caller]
    pub fn repeatable(&mut self, project: Project, words: impl AsRef<str>) {
        if self.dice.one_in(3) {
            let _client = self.user(project).spawn(format!("blixard {}", words.as_ref()));
            let time = Duration::from_millis(10 << self.dice.below(7));
            thread::sleep(time);
            println!("[the client is killed after {time:?}]");
        }
        self.blixard(project, words);
    }

    /// Checks that the VM is like this, and stores it in the model. A guest then writes new words, so that
    /// its cache always has data to lose.
    #[track_caller]
    pub fn expect(&mut self, mut vm: Vm) {
        let (word, name) = (self.new_name("word"), vm.name.clone());
        let user = self.user(vm.project);
        user.until_phase(&name, if vm.is_running { "running" } else { "stopped" });
        until(&format!("{name} is known"), || user.vm(&name)["unknown"].is_null());
        let found = user.vm(&name);
        self.cluster.note_name(&found);
        let (id, host) = (found["id"].as_str().unwrap().to_owned(), host_in(&found));
        assert_eq!(id, *vm.id.get_or_insert(id.clone()), "{name} was created again");
        assert_eq!(host, *vm.host.get_or_insert(host), "{name} has moved");
        if vm.is_running {
            vm.disk.image = vm.next_image.take().unwrap_or(vm.disk.image);
            let expected = vm.view().join("\n");
            vm.write(&word);
            let [_, disk, volume] = vm.view();
            let seen = user.good(format!(
                "blixard exec {name} get /version /file /data/file + put /file {disk} + put /data/file {volume}"
            ));
            assert_eq!(seen, expected, "image, disk and volume of {name}");
        }
        self.model.vms.insert(name, vm);
    }

    #[track_caller]
    pub fn expect_unchanged(&mut self, fits: impl Fn(&Vm) -> bool) {
        self.catch_up();
        for vm in self.model.vms(fits) {
            self.expect(vm);
        }
    }

    /// Checks that a host still has the disk that this VM has left.
    #[track_caller]
    pub fn expect_kept(&self, vm: &Vm) {
        // The search misses a disk that the agent renames at that moment.
        let word = &vm.disk.word;
        until(&format!("a disk has {word} of {}", vm.name), || self.cluster.is_stored(word));
    }

    pub fn starts(&self, job: &Job) -> usize {
        self.cluster.starts_of_all(&job.attempts())
    }

    /// The attempts of jobs that run, each with its project and name.
    pub fn running_attempts(&self) -> Vec<(Project, String)> {
        let all = self.model.jobs.values().flat_map(|job| job.attempts().map(|vm| (job.project, vm)));
        all.filter(|(project, vm)| self.user(project).vm(vm)["phase"] == "running").collect()
    }

    /// Every VM obeys `restart` and has its data, and no job has run too often.
    pub fn check_all(&mut self) {
        for vm in self.model.vms(|_| true) {
            let cluster = self.cluster;
            let starts = || cluster.started_ids().iter().filter(|id| Some(*id) == vm.id.as_ref()).count();
            let before = starts();
            self.blixard(vm.project, format!("restart {}", vm.name));
            self.expect(Vm { is_running: true, ..vm.clone() });
            until(&format!("the start of {} is logged", vm.name), || starts() > before);
            assert_eq!(starts(), before + 1, "starts of {}", vm.name);
        }
        for job in self.model.jobs.values() {
            let (starts, most) = (self.starts(job), job.starts_max);
            assert!((most.min(1)..=most).contains(&starts), "{} has run {starts} times of {most}", job.name);
        }
    }
}
