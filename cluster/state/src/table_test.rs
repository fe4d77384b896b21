//! Tests the stored keys of all tables, and which records count as changed.

use std::collections::BTreeSet;

use blixard_api::project::Quota;
use blixard_api::rights::Rights;

use crate::access::AccessCommand;
use crate::address::AddressCommand;
use crate::address::tests::{ADDRESS, for_vm, pool};
use crate::application::rollout::tests::begin;
use crate::job::apply::tests::job;
use crate::secret::{Sealed, SecretChange, SecretCommand};
use crate::testing::{Cluster, blob, create_with_volume, id, image, job_id, trust};
use crate::{
    ApiTokenRecord, Command, ImageRecord, JobCommand, JoinTokenRecord, Key, MemberCommand, NodeId, PREFIXES,
    Proposal, RecordKey, State,
};

/// A state with records in every table.
fn filled() -> State {
    let mut cluster = Cluster::new(16);
    let member = |command| Command::Member(Box::new(command));
    let join_token = JoinTokenRecord { sha256: "ab".into(), created_at_ms: 1, expires_at_ms: u64::MAX };
    let api_token = ApiTokenRecord {
        name: "ci".into(),
        sha256: "cd".into(),
        created_at_ms: 1,
        expires_at_ms: None,
        rights: Rights::default(),
        last_used_ms: None,
    };
    let change = SecretChange::Set(Sealed { key: "k".into(), data: "d".into() });
    let secret = SecretCommand { project: "shop".into(), name: "db".into(), if_generation: None, change };
    for command in [
        member(MemberCommand::SetTrust(Box::new(trust()))),
        member(MemberCommand::PutJoinToken(join_token)),
        member(MemberCommand::PutApiToken(api_token)),
        Command::Mesh(crate::mesh::MeshCommand::Form(crate::mesh::tests::settings())),
        Command::Access(AccessCommand::PutPolicy { project: "".into(), name: "p".into(), text: "t".into() }),
        Command::SetQuota { project: "shop".into(), quota: Quota { vms: Some(1), ..Quota::default() } },
        Command::Secret(Box::new(secret)),
        crate::testing::service("default", "web", &["8080:80"]),
        Command::Volume(crate::volume::kept::tests::change(NodeId(1), 1, 2)),
        begin("shop", "web", serde_json::json!({ "services": [] })),
        Command::Job(JobCommand::Put(Box::new(job(|settings| settings.schedule = None)))),
        Command::Job(JobCommand::Begin {
            id: job_id(100),
            run: 1,
            attempt: 1,
            node: NodeId(1),
            waits: false,
        }),
    ] {
        cluster.run(command).unwrap();
    }
    let of_job = cluster.state.vms().next().unwrap().id;
    for command in [
        Command::DeleteVm { id: of_job, force: true, if_generation: None },
        Command::ForgetVm { id: of_job, epoch: 1 },
        Command::Job(JobCommand::End { id: job_id(100), run: 1, attempt: 1, output: Some("done".into()) }),
    ] {
        cluster.run(command).unwrap();
    }
    let key = Some(Key { text: "a/b".into(), fingerprint: blob(1).digest });
    let by = Some(r#"{"by":"user:a"}"#.into());
    cluster.state.apply(100, &Proposal { now_ms: 1, key, by, command: create_with_volume(1, "a") }).unwrap();
    let command = Command::Job(JobCommand::Run { id: job_id(100) });
    cluster.state.apply(101, &Proposal { now_ms: 1, key: None, by: None, command }).unwrap();
    let of_address =
        [AddressCommand::Add(for_vm("a")), AddressCommand::Grant(ADDRESS, NodeId(1))].map(Command::from);
    for command in [pool("lan", "192.0.2.50", &[])].into_iter().chain(of_address) {
        cluster.state.apply(101, &Proposal { now_ms: 1, key: None, by: None, command }).unwrap();
    }
    let of_backups = [
        crate::backup::tests::filling(),
        crate::backup_restore::tests::filling(),
        crate::schedule::tests::filling(),
        crate::state_backup::tests::filling(),
        crate::notify::tests::filling(),
    ];
    // A backup needs a volume with data.
    let id = cluster.state.volume_named("default".into(), "data").unwrap().id;
    let report =
        Command::Volume(crate::VolumeCommand::Report { id, node: NodeId(1), exists: true, problem: None });
    for command in std::iter::once(report).chain(of_backups.concat()) {
        cluster.state.apply(101, &Proposal { now_ms: 1, key: None, by: None, command }).unwrap();
    }
    let command =
        crate::storage::StorageCommand::Add { name: "ceph".into(), pool: crate::testing::pool("p") }.into();
    cluster.state.apply(101, &Proposal { now_ms: 1, key: None, by: None, command }).unwrap();
    crate::standby::tests::fill(&mut cluster.state);
    crate::moves::tests::fill(&mut cluster.state);
    crate::loss::tests::fill(&mut cluster.state);
    cluster.state.begin_recovery(102, 1);
    cluster.state
}

fn loaded<'a>(state: &State, keys: impl Iterator<Item = &'a RecordKey>) -> State {
    let records = keys.filter_map(|key| Some((key.to_string(), state.record(key).unwrap()?)));
    State::from_records(state.revision(), records).unwrap()
}

#[test]
fn stored_keys_and_their_order_are_those_of_the_releases() {
    let state = filled();
    let (vm, job, volume) = (id(1), job_id(100), state.volume_named("default".into(), "data").unwrap().id);
    let (kept, backup, restore) = (id(101), crate::backup::tests::FIRST, id(600));
    let moved = id(crate::moves::tests::MOVE);
    let standby = state.standbys().next().unwrap().id;
    let expected = format!(
        "cluster node/1 network/default image/img kernel/default vm/{vm} answer/a/b trust join-token/ab \
         api-token/ci policies/ audit project/shop volume/{volume} secret//notifiers/ops secret/shop/db job/{job} \
         job-output/{job}/1 version/cluster version/job/default/backup version/quota/shop version/policy//p \
         version/image/img version/kernel/default version/api-token/ci version/address-pool/lan \
         version/service/default/web version/backup-target/nas version/schedule/default/nightly \
         version/storage/ceph version/notifier/ops rollout/shop/web restore unheard/1 \
         difference/job/{job} kept/1/{kept} service/default/web address-pool/lan address/{ADDRESS} \
         holder/{ADDRESS} mesh peer/1 recovery-key backup-target/nas backup/{backup} \
         backup-restore/default/{restore} schedule/default/nightly state-backup storage/ceph move/{moved} \
         standby/{standby} notifier/ops incident/1 removal/2"
    );
    let keys: Vec<String> = state.keys().iter().map(ToString::to_string).collect();
    assert_eq!(keys.join(" "), expected);
    let mut prefixes: Vec<&str> = keys.iter().map(|key| key.split('/').next().unwrap()).collect();
    prefixes.dedup();
    // It has records only while the state refuses all commands.
    prefixes.insert(prefixes.iter().position(|prefix| *prefix == "standby").unwrap(), "handed");
    assert_eq!(prefixes, PREFIXES, "`filled` must create a record in each table");
}

#[test]
fn the_changed_records_restore_the_state_in_any_order_and_none_may_be_missing() {
    let mut state = filled();
    let changed = state.take_changed();
    assert_eq!(loaded(&state, changed.iter()), state);
    assert_eq!(loaded(&state, changed.iter().rev()), state);
    assert_eq!(loaded(&state, changed.iter()).take_changed(), BTreeSet::new());
    for missing in state.keys() {
        assert!(loaded(&state, changed.iter().filter(|key| **key != missing)) != state, "{missing}");
    }
}

#[test]
fn only_the_records_that_a_command_changes_are_marked() {
    let mut state = filled();
    let mut changed_by = |command| {
        state.take_changed();
        state.apply(state.revision() + 1, &Proposal { now_ms: 1, key: None, by: None, command }).ok();
        state.take_changed().iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    };
    let used = Command::Access(AccessCommand::Note { notes: vec![], used: [("ci".into(), 5)].into() });
    let revoke = Command::Member(Box::new(MemberCommand::DeleteApiToken { name: "ci".into() }));
    let rename = Command::RenameNode { node: NodeId(1), name: "first".into() };
    for (command, keys) in
        [(used, "api-token/ci"), (revoke, "api-token/ci version/api-token/ci"), (rename, "node/1")]
    {
        assert_eq!(changed_by(command.clone()), keys);
        assert_eq!(changed_by(command), "", "the repetition changes nothing");
    }
    changed_by(Command::PutImage(Box::new(ImageRecord { blob: blob(7), ..image("other") })));
    let convert = Command::ConvertImage { digest: blob(7).digest, ext4: blob(8) };
    assert_eq!(changed_by(convert), "node/1 image/other");
}
