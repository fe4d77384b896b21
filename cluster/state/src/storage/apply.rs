//! Adds and removes storages, and sets the default storage.

use blixard_agent_api::storage::STORAGES_MAX;
use blixard_api::ProjectStr;
use blixard_api::storage::{LOCAL, named};
use blixard_api::vm::Desired;

use super::{Pool, StorageCommand, StorageRecord, StorageRefusal};
use crate::{Answer, NodeRecord, Outcome, ProjectRecord, State};

impl State {
    pub(crate) fn run_storage(&mut self, command: &StorageCommand) -> Outcome {
        match command {
            StorageCommand::Add { name, pool } => self.add_storage(name, pool)?,
            StorageCommand::Remove { name, force } => self.remove_storage(name, *force)?,
            StorageCommand::SetDefault { project, storage } => {
                return self.set_default_storage(project.as_deref(), storage.clone());
            }
            StorageCommand::Move(new) => return self.begin_storage_move(new),
            StorageCommand::CancelMove { project, of } => self.cancel_storage_move(project, *of)?,
            StorageCommand::Report { name, revision, node, access, space } => {
                self.record_access((name, *revision), *node, access, *space);
            }
            StorageCommand::HandOver { node } => self.hand_over_idle(*node),
            StorageCommand::Expire { id } => crate::upgrade::expiry::expire_volume(self, *id),
        }
        Ok(Answer::Done)
    }

    pub(crate) fn add_storage(&mut self, name: &str, pool: &Pool) -> Result<(), StorageRefusal> {
        match self.storage(name) {
            Some(known) if known.pool == *pool => return Ok(()),
            Some(_) => return Err(StorageRefusal::NameTaken(name.to_owned())),
            None if name == LOCAL => return Err(StorageRefusal::Reserved),
            None if self.storages.len() >= STORAGES_MAX => return Err(StorageRefusal::TooMany(STORAGES_MAX)),
            None => {}
        }
        self.storages.put(StorageRecord {
            name: name.to_owned(),
            pool: pool.clone(),
            created_at_ms: self.now_ms,
            revision: self.revision,
            space: None,
        });
        self.touch_all_plans();
        Ok(())
    }

    pub(crate) fn remove_storage(&mut self, name: &str, force: bool) -> Result<(), StorageRefusal> {
        self.check_storage(Some(name))?;
        if let Some(user) = self.user_of_storage(name) {
            return Err(StorageRefusal::Needed { storage: name.to_owned(), user });
        }
        let deleted: Vec<_> = self.volumes_in(name).cloned().collect();
        if !deleted.is_empty() && !force {
            return Err(StorageRefusal::Deleting { storage: name.to_owned(), count: deleted.len() });
        }
        deleted.iter().for_each(|volume| self.forget_volume(volume));
        let reporting = self.nodes().filter(|node| node.offer.storages.contains_key(name));
        for mut node in reporting.map(|node| NodeRecord::clone(node)).collect::<Vec<_>>() {
            node.offer.storages.remove(name);
            self.put_node(node);
        }
        self.storages.remove(name);
        self.touch_all_plans();
        Ok(())
    }

    /// Something that needs a storage, in words.
    fn user_of_storage(&self, name: &str) -> Option<String> {
        let is_it = |storage: Option<&String>| storage.is_some_and(|storage| storage == name);
        let of = |kind: &str, name: &str, project: &ProjectStr| {
            format!("the {kind} {name:?} of project {project:?}")
        };
        let vm = self.vms().find(|vm| is_it(vm.spec.storage.as_ref()) && vm.desired != Desired::Gone);
        let volume = || {
            let volume = self.volumes_in(name).find(|volume| volume.removed_since == 0)?;
            Some(match &volume.copy_of {
                Some(original) if volume.is_move => of("move of", &original.name, &volume.project),
                _ => of(if volume.snapshot { "snapshot" } else { "volume" }, &volume.name, &volume.project),
            })
        };
        let job = || {
            let job = self.jobs().filter(|job| job.creates_vms()).find(|job| {
                let is_new = |volume: &str| self.volume_named(&job.project, volume).is_none();
                is_it(job.spec.storage.as_ref())
                    || job
                        .attachments
                        .mounts
                        .iter()
                        .any(|it| is_it(it.storage.as_ref()) && is_new(&it.volume))
            })?;
            Some(of("job", &job.name, &job.project))
        };
        let default = || match self.projects.values().find(|project| is_it(project.storage.as_ref())) {
            Some(project) => Some(format!("the default of project {:?}", project.name)),
            None => {
                (self.stated_storage(None) == Some(name)).then(|| "the default of the cluster".to_owned())
            }
        };
        vm.map(|vm| of("VM", &vm.name, &vm.project)).or_else(volume).or_else(job).or_else(default)
    }

    fn set_default_storage(&mut self, project: Option<&ProjectStr>, storage: Option<String>) -> Outcome {
        self.check_storage(named(storage.as_deref()))?;
        if let Some(project) = project {
            return self.put_project(ProjectRecord { storage, ..self.project_record(project) });
        }
        self.set_cluster_storage(storage.filter(|name| name != LOCAL));
        Ok(Answer::Done)
    }
}
