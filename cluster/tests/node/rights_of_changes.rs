//! Each action beyond those of a viewer succeeds for the lowest role that permits it.

use blixard_agent_api::{Epoch, KeptDisk, Phase};
use blixard_policy::{Action, Group};
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::changes::{full, has_backup_program, import_data, until_complete, webhook};
use crate::common::port::{Port, token};
use crate::common::registry::Registry;
use crate::common::three::{founder, founder_with_agent, founder_with_agent_and, join_token, joined};
use crate::common::{Answer, Node, create, id, kernel};
use crate::images::image_with_kernel;
use crate::named_volumes::disk;
use crate::volumes::kept_disk;

/// The actions that need the program for targets. They have a test of their own.
const OF_BACKUPS: [Action; 8] = [
    Action::BackupTargetPut,
    Action::BackupCreate,
    Action::BackupRestore,
    Action::BackupVerify,
    Action::ClusterRestore,
    Action::BackupDelete,
    Action::BackupTargetSync,
    Action::BackupTargetDelete,
];
/// The actions that have no request here, each with the reason.
const WITHOUT_REQUEST: &[(Action, &str)] = &[
    (Action::ClusterInit, "no token permits it, only the node's socket"),
    (Action::NodeJoin, "no API token permits it, only the node's socket or a join token"),
    (Action::VmPublishSsh, "the node refuses the port 22 if the machine of the test runs an SSH server"),
    (Action::VmPreemptOthers, "without it a request succeeds too, and the VM preempts only its project"),
    (Action::ShareMount, "a viewer is refused for vm:create first; vm_admission.rs checks it with a policy"),
    (
        Action::VmDockerSocket,
        "a viewer is refused for vm:create first; vm_admission.rs checks it with a policy",
    ),
    (Action::DeviceUse, "it needs a host with devices; devices.rs checks the roles"),
    (Action::VmMigrate, "an operator of a project also lacks node:read; moves.rs checks the roles"),
    (Action::MoveCancel, "it needs a move; moves.rs checks the roles"),
    (Action::Other, "it stands for requests that the API does not have"),
];
/// Stands for a request without a body.
const NONE: Value = Value::Null;

/// Sends requests with tokens, and remembers their actions.
struct Roles<'a> {
    node: &'a Node,
    port: Port,
    /// Viewer, operator and admin of the project `default`, and admin of the cluster.
    tokens: [String; 4],
    done: Vec<Action>,
}

impl<'a> Roles<'a> {
    fn of(node: &'a Node) -> Self {
        let of_project = |role: &str| token(node, role, &json!({"role": role, "projects": ["default"]}));
        let of_cluster = token(node, "cluster-admin", &json!({"role": "admin"}));
        let tokens = [of_project("viewer"), of_project("operator"), of_project("admin"), of_cluster];
        Self { node, port: Port::of(node), tokens, done: Vec::new() }
    }

    /// Checks that the next lower role is refused, and returns the token of the lowest role that permits the
    /// action. The refusal names the action, which shows that the request is one for it.
    fn lowest(&mut self, action: Action, method: &str, path: &str, body: &[u8]) -> String {
        let rank = match action.group() {
            Group::Public | Group::Read => panic!("a viewer may {action}"),
            Group::Write => 1,
            Group::Manage => 2,
            Group::Administer => 3,
        };
        let refused = self.port.ask_with_bytes(&self.tokens[rank - 1], method, path, body);
        let text = refused.text();
        assert!(refused.status == 403 && text.contains(action.name()), "{action}: {} {text}", refused.status);
        self.done.push(action);
        self.tokens[rank].clone()
    }

    fn send(&mut self, action: Action, request: &str, body: &[u8]) -> Answer {
        let (method, path) = request.split_once(' ').unwrap();
        let path = full(path);
        // The node does not read the body of a refused upload, so sending one would break the connection.
        let is_upload = body.len() > 1024;
        let secret = self.lowest(action, method, &path, if is_upload { &[] } else { body });
        let answer = self.port.ask_with_bytes(&secret, method, &path, body);
        assert!((200..300).contains(&answer.status), "{request}: {} {}", answer.status, answer.text());
        answer
    }

    fn all(&mut self, table: &[(Action, &str, Value)]) {
        for (action, request, body) in table {
            let body = if body.is_null() { String::new() } else { body.to_string() };
            self.send(*action, request, body.as_bytes());
        }
    }

    /// A session succeeds with 101.
    fn session(&mut self, action: Action, path: &str) {
        let path = full(path);
        let secret = self.lowest(action, "POST", &path, b"");
        assert_eq!(self.port.stream(&secret, "POST", &path).0, 101, "{action}");
    }

    fn wait(&self, path: &str) {
        let reached = self.node.get(&full(path));
        assert_eq!(reached.status, 200, "{path}: {}", reached.text());
    }
}

#[test]
fn each_change_succeeds_for_the_lowest_role_that_permits_it() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = registry.settings(folder.path());
    let (node, agent) = founder_with_agent_and(&["--config", settings.to_str().unwrap()]);
    let mut roles = Roles::of(&node);

    // Each part continues with the state that the previous one left.
    kernels(&mut roles);
    vms(&mut roles, &agent);
    volumes(&mut roles, &agent);
    access(&mut roles);
    restore_and_delete_vm(&mut roles, &agent);
    rest_of_project(&mut roles);
    images(&mut roles);
    nodes_and_cluster(&mut roles);

    for action in Action::ALL.iter().filter(|action| !matches!(action.group(), Group::Public | Group::Read)) {
        let reason = WITHOUT_REQUEST.iter().find(|(other, _)| other == action).map(|(_, reason)| reason);
        let has_request = roles.done.contains(action) || OF_BACKUPS.contains(action);
        assert_eq!(has_request, reason.is_none(), "{action} needs either a request or a reason: {reason:?}");
    }
}

#[test]
fn the_same_holds_for_backups_and_their_restores() {
    if !has_backup_program() {
        return;
    }
    let ((node, agent), folder, empty) = (founder_with_agent(), TempDir::new().unwrap(), founder("one"));
    import_data(&node, &agent);
    let (mut roles, place) = (Roles::of(&node), json!({"folder": folder.path()}));
    roles.all(&[
        (Action::BackupTargetPut, "PUT /v1/backup-targets/nas", json!({"place": place})),
        (Action::BackupCreate, "POST P/backups", json!({"id": id(2), "subject": {"kind": "project"}})),
    ]);
    let backup = format!("P/backups/{}", id(2));
    until_complete(&node, &backup);
    let restore = json!({"id": id(3), "backup": id(2), "existing": "replace"});
    roles.all(&[(Action::BackupRestore, "POST P/backup-restores", restore)]);
    // The later steps have the rights of the operator's token too.
    until_complete(&node, &format!("P/backup-restores/{}", id(3)));
    roles.all(&[(Action::BackupVerify, &format!("POST {backup}:verify"), NONE)]);

    assert_eq!(node.ask("POST", "/v1/cluster:back-up", &[], b"").status, 200);
    let key = node.post("/v1/cluster:recovery-key", &json!({})).json()["key"].clone();
    let mut of_empty = Roles::of(&empty);
    of_empty.all(&[(
        Action::ClusterRestore,
        "POST /v1/cluster:restore",
        json!({"place": place, "recovery_key": key}),
    )]);
    roles.done.append(&mut of_empty.done);
    empty.signal(nix::sys::signal::Signal::SIGTERM);

    roles.all(&[(Action::BackupDelete, &format!("DELETE {backup}"), NONE)]);
    node.until("it is deleted", || node.get(&full(&backup)).status == 404);
    roles.all(&[
        (Action::BackupTargetSync, "POST /v1/backup-targets/nas:sync", NONE),
        (Action::BackupTargetDelete, "DELETE /v1/backup-targets/nas", NONE),
    ]);
    assert_eq!(roles.done, OF_BACKUPS);
}

/// All kernels of the tests have the same initramfs, so none can be deleted once a VM uses it.
fn kernels(roles: &mut Roles<'_>) {
    roles.send(Action::KernelImport, "POST /v1/kernels?name=other", &kernel());
    roles.send(Action::KernelDelete, "DELETE /v1/kernels/other", b"");
}

/// Leaves the stopped VM `web`, and its fork `copy`.
fn vms(roles: &mut Roles<'_>, agent: &SimAgent) {
    roles.all(&[(Action::VmCreate, "POST P/vms", create(1, "web"))]);
    roles.wait("P/vms/web?wait=ready");
    roles.session(Action::VmExec, "P/vms/web:exec");
    roles.session(Action::VmConsole, "P/vms/web:console");
    let fork = json!({"id": id(2), "name": "copy", "suspended": true});
    roles.all(&[(Action::VmFork, "POST P/vms/web:fork", fork)]);
    agent.wait_for_plan(|plan| plan.vms.len() == 2).unwrap();
    roles.all(&[
        (Action::AddressPoolPut, "PUT /v1/address-pools/lan", json!({"ranges": ["203.0.113.9"]})),
        (Action::AddressAdd, "POST P/addresses", json!({"vm": "web"})),
        (Action::AddressRelease, "DELETE P/addresses/203.0.113.9", NONE),
        (Action::AddressPoolDelete, "DELETE /v1/address-pools/lan", NONE),
        (Action::VmUpdate, "PATCH P/vms/web", json!({"spec": {"labels": {"a": "b"}}})),
        (
            Action::VmTolerate,
            "PATCH P/vms/web",
            json!({"spec": {"placement": {"tolerations": [{"key": "a"}]}}}),
        ),
        (Action::VmRestart, "POST P/vms/web:restart", NONE),
        (Action::VmStop, "POST P/vms/web:stop", NONE),
        (Action::VmStart, "POST P/vms/web:start", NONE),
        (Action::VmStop, "POST P/vms/web:stop", NONE),
    ]);
    roles.wait("P/vms/web?wait=stopped");
}

fn volumes(roles: &mut Roles<'_>, agent: &SimAgent) {
    let volume = json!({"id": id(3), "name": "data", "node": "one", "size_mib": 16, "import": true});
    roles.all(&[(Action::VolumeCreate, "POST P/volumes", volume)]);
    agent.wait_for_plan(|plan| plan.volumes.len() == 1).unwrap();
    roles.send(Action::VolumeImport, "POST P/volumes/data:import", &disk());
    roles.wait("P/volumes/data?wait=exists");
    // The moves stay under way until they are cancelled.
    agent.set_copy_problem(Some("no copies"));
    roles.all(&[
        (Action::StoragePut, "PUT /v1/storages/ceph", json!({"pool": "vms"})),
        (Action::VolumeMove, "POST P/volumes/data:move", json!({"storage": "ceph"})),
        (Action::VolumeMove, "POST P/volumes/data:cancel-move", NONE),
        (Action::VmMoveDisk, "POST P/vms/web:move-disk", json!({"storage": "ceph"})),
        (Action::VmMoveDisk, "POST P/vms/web:cancel-move", NONE),
        (Action::StorageDelete, "DELETE /v1/storages/ceph?force=true", NONE),
    ]);
    agent.set_copy_problem(None);
    roles.all(&[
        (Action::VolumeExport, "POST P/volumes/data:export", json!({})),
        (Action::VolumeRestore, "POST P/volumes/data:restore", json!({"vm": "web"})),
        (Action::VmExport, "POST P/vms/web:export?format=digest", json!({})),
        (Action::VolumeGrow, "POST P/volumes/data:grow", json!({"size_mib": 32})),
        (Action::VolumeUpdate, "POST P/volumes/data:standby", json!({"standby_ms": 0})),
        (Action::VolumeDelete, "DELETE P/volumes/data", NONE),
    ]);

    // The epoch 0 marks a disk that was a named volume.
    for (number, epoch) in [(100, 1), (101, 1), (102, 0)] {
        agent.keep(KeptDisk { name: "old".into(), epoch: Epoch(epoch), ..kept_disk(number, number + 100) });
    }
    let node = roles.node;
    node.until("they are listed", || node.get("/v1/volumes").json()["items"][2].is_object());
    roles.send(
        Action::KeptVolumeAttach,
        &format!("POST /v1/volumes/{}:attach", id(100)),
        br#"{"vm": "web"}"#,
    );
    roles.send(Action::KeptVolumeDelete, &format!("DELETE /v1/volumes/{}", id(101)), b"");
    roles.send(Action::KeptVolumeAdopt, &format!("POST /v1/volumes/{}:adopt", id(102)), b"{}");

    for (number, epoch) in [(103, 1), (104, 1), (105, 0)] {
        let (name, project) = ("own".into(), "default".into());
        agent.keep(KeptDisk { name, project, epoch: Epoch(epoch), ..kept_disk(number, number + 100) });
    }
    node.until("they are listed", || node.get("/v1/volumes").text().contains(&id(105)));
    roles.send(Action::KeptDiskAttach, &format!("POST P/kept-disks/{}:attach", id(103)), br#"{"vm": "web"}"#);
    roles.send(Action::KeptDiskDelete, &format!("DELETE P/kept-disks/{}", id(104)), b"");
    roles.send(Action::KeptDiskAdopt, &format!("POST P/kept-disks/{}:adopt", id(105)), b"{}");
}

fn access(roles: &mut Roles<'_>) {
    let policy = json!({"text": r#"forbid (principal == Token::"ci", action, resource);"#});
    let question = json!({"token": "operator", "action": "vm:exec", "resource": "default/web"});
    roles.all(&[
        (Action::PolicyPut, "PUT P/policies/p", policy),
        (Action::PolicyRead, "GET P/policies/p", NONE),
        (Action::PolicyTest, "POST P/policies:test", question),
        (Action::PolicyDelete, "DELETE P/policies/p", NONE),
        (Action::AuditRead, "GET P/audit", NONE),
        (Action::TokenCreate, "POST /v1/tokens", json!({"name": "ci", "allow_unlimited": true})),
        (Action::TokenList, "GET /v1/tokens", NONE),
        (Action::TokenDelete, "DELETE /v1/tokens/ci", NONE),
        (Action::JoinTokenList, "GET /v1/join-tokens", NONE),
    ]);
    let made = roles.send(Action::JoinTokenCreate, "POST /v1/join-tokens", b"{}").json();
    let delete = format!("DELETE /v1/join-tokens/{}", made["name"].as_str().unwrap());
    roles.send(Action::JoinTokenDelete, &delete, b"");
}

fn restore_and_delete_vm(roles: &mut Roles<'_>, agent: &SimAgent) {
    agent.set_manner(Manner::Manual);
    assert!(agent.happen(id(2).parse().unwrap(), |vm| vm.phase = Phase::Suspended));
    roles.wait("P/vms/copy?wait=suspended");
    roles.all(&[
        (Action::VmRestore, "POST P/vms/web:restore", json!({"snapshot": "copy"})),
        (Action::VmDelete, "DELETE P/vms/web?force=true", NONE),
    ]);
}

fn rest_of_project(roles: &mut Roles<'_>) {
    let job = |schedule: &str| {
        let mut job = create(4, "nightly");
        job["settings"] = json!({ "schedule": schedule });
        job
    };
    let spec = json!({"kind": "snapshot", "subject": {"kind": "project"}, "cron": "0 0 1 1 *"});
    let chosen = json!({"name": "chosen", "subnet": "/19"});
    roles.all(&[
        (Action::NetworkCreate, "POST P/networks", json!({"name": "db"})),
        (Action::NetworkUpdate, "PATCH P/networks/db", json!({"ipv6_names": true})),
        (Action::NetworkAllow, "POST P/networks/db:allow", json!({"from": "default"})),
        (Action::NetworkDeny, "POST P/networks/db:deny", json!({"from": "default"})),
        (Action::NetworkDelete, "DELETE P/networks/db", NONE),
        (Action::NetworkChooseAddresses, "POST P/networks", chosen),
        (Action::JobCreate, "POST P/jobs", job("0 0 1 1 *")),
        (Action::JobUpdate, "PUT P/jobs/nightly", job("0 0 2 1 *")),
        (Action::JobPause, "POST P/jobs/nightly:pause", NONE),
        (Action::JobResume, "POST P/jobs/nightly:resume", NONE),
        (Action::JobRun, "POST P/jobs/nightly:run", NONE),
        (Action::JobDelete, "DELETE P/jobs/nightly", NONE),
        (Action::SchedulePut, "PUT P/schedules/yearly", spec),
        (Action::ScheduleDelete, "DELETE P/schedules/yearly", NONE),
        (Action::ServiceCreate, "POST P/services", json!({"name": "lb", "spec": {"selector": {"a": "b"}}})),
        (Action::ServiceUpdate, "PATCH P/services/lb", json!({"drain_ms": 1})),
        (Action::ServiceDelete, "DELETE P/services/lb", NONE),
        (Action::SecretSet, "PUT P/secrets/key", json!("hush")),
        (Action::ClusterRotateSecretKey, "POST /v1/cluster:rotate-secret-key", NONE),
        (Action::SecretDelete, "DELETE P/secrets/key", NONE),
        (Action::OutboundSet, "PUT P/outbound", json!({"rules": ["0.0.0.0/0"]})),
        (Action::QuotaSet, "PUT P/quota", json!({"vms": 9})),
        (Action::ApplicationUpdate, "PUT P/applications/shop", json!({"content": "a"})),
        (Action::ApplicationDelete, "DELETE P/applications/shop", NONE),
    ]);
}

fn images(roles: &mut Roles<'_>) {
    roles.send(Action::ImageImport, "POST /v1/images?name=debian", &image_with_kernel());
    // A pull that fails after its first line has the status 200 too.
    let pull = br#"{"reference": "registry.test/app"}"#;
    for (action, request) in
        [(Action::ProjectImagePull, "POST P/images:pull"), (Action::ImagePull, "POST /v1/images:pull")]
    {
        let lines = roles.send(action, request, pull).text();
        let last: Value = serde_json::from_str(lines.lines().last().unwrap()).unwrap();
        assert!(last["done"].is_object(), "{lines}");
    }
    roles.send(Action::ProjectImageImport, "POST P/images?name=own", &image_with_kernel());
    roles.all(&[
        (Action::ProjectImageTag, "POST P/images/own:tag", json!({"name": "mine"})),
        (Action::ProjectImageDelete, "DELETE P/images/own", NONE),
        (Action::ProjectImagePrune, "POST P/images:prune", json!({"all": true})),
        (Action::KernelImport, "POST /v1/images/debian:kernel", NONE),
        (Action::ImageTag, "POST /v1/images/debian:tag", json!({"name": "linux"})),
        (Action::ImageDelete, "DELETE /v1/images/debian", NONE),
        (Action::ImagePrune, "POST /v1/images:prune", json!({"all": true})),
    ]);
}

fn nodes_and_cluster(roles: &mut Roles<'_>) {
    // The only node of a cluster cannot be declared down or removed.
    let _two = joined("two", &join_token(roles.node));
    roles.all(&[
        (Action::ConfigReload, "POST /v1/config:reload", NONE),
        (Action::NotifierPut, "PUT /v1/notifiers/ops", json!({"url": webhook()})),
        (Action::NotifierList, "GET /v1/notifiers", NONE),
        (Action::NotifierTest, "POST /v1/notifiers/ops:test", NONE),
        (Action::NotifierDelete, "DELETE /v1/notifiers/ops", NONE),
        (Action::NodeCordon, "POST /v1/nodes/two:cordon", NONE),
        (Action::NodeDrain, "POST /v1/nodes/two:drain", NONE),
        (Action::NodeUncordon, "POST /v1/nodes/two:uncordon", NONE),
        (Action::NodeReboot, "POST /v1/nodes/two:reboot", json!({"for_ms": 1000})),
        (Action::NodeConfigure, "PUT /v1/nodes/two/policy", json!({"cost": 7})),
        (Action::NodeDown, "POST /v1/nodes/two:down", NONE),
        (Action::NodeDelete, "DELETE /v1/nodes/two?force=true", NONE),
        (Action::ClusterTransferLeader, "POST /v1/cluster:transfer-leader", json!({"to": "one"})),
        (Action::ClusterSetDefaults, "PUT /v1/cluster/defaults", json!({"vcpus": 2})),
        (Action::ClusterLimitDown, "POST /v1/cluster:limit-down", json!({"percent": 50, "within_ms": 1000})),
        (Action::ClusterReadMesh, "GET /v1/cluster/mesh", NONE),
        (Action::ClusterUpdateMesh, "POST /v1/cluster:update-mesh", json!({"encrypted": false})),
        (Action::ClusterBackUp, "POST /v1/cluster:back-up", NONE),
        (Action::ClusterReadBackups, "GET /v1/cluster/backups", NONE),
        (Action::ClusterReadRecoveryKey, "POST /v1/cluster:recovery-key", NONE),
        (Action::ClusterReadRestore, "GET /v1/cluster/restore", NONE),
        (Action::ClusterFinishRestore, "POST /v1/cluster:finish-restore", json!({})),
        (Action::ClusterRaiseLevel, "POST /v1/cluster:raise-level", json!({})),
        (Action::ClusterRotateAuthority, "POST /v1/cluster:rotate-authority", NONE),
    ]);
}
