//! Secrets in the replicated state.

use blixard_api::attachments::Attachments;
use blixard_api::job::JobSettings;
use blixard_vmm_api::guest::secret::SECRETS_WORD;

use super::*;
use crate::plan::plan_for;
use crate::testing::{Cluster, blob, create, id, job_id, kernel};
use crate::{Command, JobCommand, KernelRecord, NodeId, VmUpdate};

fn sealed(key: &str, data: &str) -> Sealed {
    Sealed { key: key.into(), data: data.into() }
}

fn change(name: &str, change: SecretChange) -> Command {
    let (project, name) = ("default".into(), name.into());
    Command::Secret(Box::new(SecretCommand { project, name, if_generation: None, change }))
}

fn uses(name: &str) -> Vec<SecretUse> {
    vec![SecretUse { name: name.into(), ..SecretUse::default() }]
}

fn create_with(name: &str) -> Command {
    let mut command = create(1, "web");
    if let Command::CreateVm { attachments, .. } = &mut command {
        attachments.secrets = uses(name);
    }
    command
}

fn update(vm: &VmRecord, secrets: Vec<SecretUse>, renew_kernel: bool) -> Command {
    let update = VmUpdate {
        name: vm.name.clone(),
        spec: vm.spec.as_ref().clone(),
        attachments: Attachments { secrets, ..Attachments::default() },
        renew_image: false,
        renew_kernel,
        restart_grace_ms: None,
        takes_schedules: false,
    };
    Command::UpdateVm { id: vm.id, update: Box::new(update), if_generation: None }
}

fn new_kernel() -> KernelRecord {
    KernelRecord { initramfs: blob(9), takes_secrets: true, ..kernel("default") }
}

/// A cluster during an upgrade, with the secret `a` and a kernel whose init knows no secrets.
fn cluster() -> Cluster {
    let mut cluster = Cluster::at_level(16, crate::upgrade::SHARED_LEVEL);
    cluster.run(change("a", SecretChange::Set(sealed("1", "x")))).unwrap();
    cluster
}

#[test]
fn a_vm_with_an_older_init_gets_secrets_only_together_with_a_new_kernel() {
    let mut cluster = cluster();
    assert_eq!(cluster.run(create_with("a")), Err(SecretRefusal::OldKernel.into()));
    let vm = cluster.vm(create(1, "web"));
    cluster.run(Command::PutKernel(Box::new(new_kernel()))).unwrap();
    assert_eq!(cluster.run(update(&vm, uses("a"), false)), Err(SecretRefusal::OldKernel.into()));
    assert_eq!(cluster.run(update(&vm, uses("b"), true)), Err(SecretRefusal::Unknown("b".into()).into()));
    cluster.run(update(&vm, uses("a"), true)).unwrap();
    let waits = |cluster: &Cluster| {
        plan_for(&cluster.state, NodeId(1)).unwrap().vms[0].cmdline.contains(SECRETS_WORD)
    };
    assert!(!waits(&cluster), "the start that runs keeps its configuration");
    cluster.run(Command::RestartVm { id: vm.id, grace_ms: 0, if_generation: None }).unwrap();
    assert!(waits(&cluster));
}

#[test]
fn a_job_with_secrets_and_an_older_init_is_refused_at_once() {
    let mut cluster = cluster();
    let Command::CreateVm { spec, .. } = create(1, "x") else { panic!() };
    let job = NewJob {
        id: job_id(100),
        project: "default".into(),
        name: "backup".into(),
        spec: *spec,
        attachments: Attachments { secrets: uses("a"), ..Attachments::default() },
        settings: JobSettings { schedule: Some("@hourly".into()), ..JobSettings::default() },
        next_ms: Some(1000),
        replace: false,
    };
    let put = || Command::Job(JobCommand::Put(Box::new(job.clone())));
    assert_eq!(cluster.run(put()), Err(SecretRefusal::OldKernel.into()));
    cluster.run(Command::PutKernel(Box::new(new_kernel()))).unwrap();
    cluster.run(put()).unwrap();
}

#[test]
fn a_secret_stays_while_the_running_start_of_a_vm_needs_it() {
    let mut cluster = cluster();
    cluster.run(Command::PutKernel(Box::new(new_kernel()))).unwrap();
    let vm = cluster.vm(create_with("a"));
    cluster.run(update(&vm, vec![], false)).unwrap();
    let in_use =
        Refusal::InUse { vms: vec!["web".into()], more: 0, step: Some("blixard -p default rm web".into()) };
    assert_eq!(cluster.run(change("a", SecretChange::Delete)), Err(in_use));
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    cluster.run(change("a", SecretChange::Delete)).unwrap();
    assert_eq!(cluster.state.secrets().count(), 0);
}

#[test]
fn a_new_key_does_not_bring_back_a_value_that_was_replaced_meanwhile() {
    let mut cluster = cluster();
    let revision = cluster.state.secret("default".into(), "a").unwrap().revision;
    cluster.run(change("a", SecretChange::Set(sealed("1", "y")))).unwrap();
    cluster.run(change("a", SecretChange::Reseal { revision, sealed: sealed("2", "x") })).unwrap();
    let secret = cluster.state.secret("default".into(), "a").unwrap();
    assert_eq!((secret.generation, &secret.sealed), (2, &sealed("1", "y")));
}

#[test]
fn secrets_are_stored_and_limited_for_each_project() {
    let mut cluster = cluster();
    let long = || SecretChange::Set(sealed("1", &"x".repeat(PROJECT_BYTES_MAX / 2)));
    cluster.run(change("b", long())).unwrap();
    cluster.run(change("b", long())).unwrap();
    assert!(matches!(cluster.run(change("c", long())), Err(Refusal::Secret(SecretRefusal::Full(_)))));
    let state = &cluster.state;
    let records = state.keys().into_iter().map(|key| (key.to_string(), state.record(&key).unwrap().unwrap()));
    assert_eq!(&State::from_records(state.revision(), records).unwrap(), state);
    assert_eq!(state.secrets_of("default".into(), Some("a")).count(), 1);
    assert_eq!(state.secrets_of("defaul".into(), None).count(), 0);
}
