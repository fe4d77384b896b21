//! A cluster and its model, with the choices and checks that commands share.

use std::thread;
use std::time::Duration;

use super::dice::Dice;
use super::expected::{Job, Model, PROJECTS, Project, Vm};
use crate::harness::{Cluster, User, until};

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
        self.user(project).image("app --private", &version);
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
        let (id, host) = (user.vm(&name)["id"].to_string(), user.host_of(&name));
        assert_eq!(id, *vm.id.get_or_insert(id.clone()), "{name} was created again");
        assert_eq!(host, *vm.host.get_or_insert(host), "{name} has moved");
        if vm.is_running {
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
        job.attempts().iter().map(|vm| self.cluster.starts(vm)).sum()
    }

    /// Every VM obeys `restart` and has its data, and no job has run too often.
    pub fn check_all(&mut self) {
        for vm in self.model.vms(|_| true) {
            let before = self.cluster.starts(&vm.name);
            self.blixard(vm.project, format!("restart {}", vm.name));
            self.expect(Vm { is_running: true, ..vm.clone() });
            assert_eq!(self.cluster.starts(&vm.name), before + 1, "starts of {}", vm.name);
        }
        for job in self.model.jobs.values() {
            let (starts, most) = (self.starts(job), job.starts_max);
            assert!((most.min(1)..=most).contains(&starts), "{} has run {starts} times of {most}", job.name);
        }
    }
}
