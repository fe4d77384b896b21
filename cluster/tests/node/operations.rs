//! Operations that are called without HTTP, as another front end or a controller calls them.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::AgentClient;
use blixard_api::audit::Entry;
use blixard_api::policy::PutPolicy;
use blixard_api::rights::{Rights, Role};
use blixard_api::{ProjectStr, endpoint};
use blixard_node::clock::Clock;
use blixard_node::images::Importer;
use blixard_node::images::blobs::BlobStore;
use blixard_node::operations::authz::{Caller, Sender};
use blixard_node::operations::metrics::Metrics;
use blixard_node::operations::options::{ReadAudit, WatchChanges};
use blixard_node::operations::{Api, ClientKey, Conditions, Input, Shared};
use blixard_node::raft::storage::Folder;
use blixard_node::raft::{Consensus, Opening};
use blixard_node::state::{Expected, NodeId};
use blixard_node::transfer::Transfers;
use futures::{StreamExt, TryStreamExt};

use crate::common::Node;

/// The services on the state of a node that has ended.
async fn services(folder: &Path) -> Shared {
    let (state, agent) = (folder.join("state"), folder.join("agent.sock"));
    let opening = Opening {
        storage: &Folder::make(&state.join("raft")).unwrap(),
        node: NodeId(1),
        founder: true,
        others: None,
        snapshot_after: 50,
        election_timeout_ms: 1000,
        connector: None,
        clock: Clock::default(),
    };
    let consensus = Consensus::open(opening).await.unwrap();
    consensus.replayed().await.unwrap();
    Arc::new(Api {
        controls: Default::default(),
        transfers: Transfers::new(consensus.clone(), Default::default(), Default::default()),
        consensus,
        local: Arc::default(),
        agent: Arc::new(AgentClient::new(&agent)),
        importer: Importer::new(BlobStore::open_at(&state).unwrap()),
        hooks: Arc::default(),
        secrets: Default::default(),
        default_kernel: Default::default(),
        join_look: Default::default(),
        paths: Default::default(),
        standbys: Default::default(),
        metrics: Metrics::new("one", &agent).unwrap(),
        guard: Default::default(),
        node_name: "one".into(),
        tls: None,
        folder: state,
        labels: Default::default(),
        restart: Arc::default(),
        stop: Default::default(),
    })
}

fn sender(caller: Caller) -> Sender {
    Sender {
        caller,
        uid: Some(0),
        user_name: None,
        user_node: None,
        address: None,
        request_id: String::new(),
    }
}

/// A user with this role in the project `a`.
fn user(role: Role) -> Sender {
    sender(Caller::User([Rights { role, projects: vec!["a".into()] }].into()))
}

fn policy(action: &str) -> PutPolicy {
    PutPolicy { text: format!("forbid (principal, action == Action::{action:?}, resource);") }
}

#[tokio::test]
async fn a_call_has_the_rights_keys_conditions_and_audit_lines_of_a_request() {
    let mut node = Node::alone();
    let body = serde_json::to_vec(&policy("vm:exec")).unwrap();
    let first = node.ask("PUT", "/v1/projects/a/policies/one", &[("Idempotency-Key", "k")], &body);
    assert!(first.status == 200 && node.terminate());
    let api = services(node.folder.path()).await;
    let put = async |role, [project, name]: [&str; 2], conditions| {
        let path = (ProjectStr::new(project), name);
        let body = Input::of(&policy("vm:exec")).unwrap();
        let reply = api.call(user(role), endpoint::PutProjectPolicy, path, (), body, conditions).await;
        reply.map(|reply| reply.revision).map_err(|failure| failure.status.as_u16())
    };
    let keyed = || Conditions { key: Some(ClientKey::new("k")), ..Conditions::default() };
    let if_new = || Conditions { expected: Some(Ok(Expected::Version(0))), ..Conditions::default() };
    assert_eq!(put(Role::Viewer, ["a", "two"], if_new()).await, Err(403));
    assert_eq!(put(Role::Admin, ["b", "two"], if_new()).await, Err(403));
    assert_eq!(put(Role::Admin, ["a", "one"], keyed()).await, Ok(Some(first.revision())));
    assert_eq!(put(Role::Admin, ["a", "two"], keyed()).await, Err(409));
    assert!(put(Role::Admin, ["a", "two"], if_new()).await.is_ok());
    assert_eq!(put(Role::Admin, ["a", "two"], if_new()).await, Err(412));

    let options =
        ReadAudit { name: Some("two".into()), outcome: Some("done".into()), ..ReadAudit::default() };
    let log = api.call(
        user(Role::Admin),
        endpoint::ReadProjectAudit,
        ["a".into()],
        options,
        (),
        Conditions::default(),
    );
    let lines: Vec<_> = log.await.unwrap().value.try_collect().await.unwrap();
    let Entry { activity, .. } = serde_json::from_slice(&lines.concat()).unwrap();
    assert_eq!((activity.action.as_str(), activity.uid), ("policy:put", Some(0)));
    api.consensus.clone().shutdown().await;
}

#[tokio::test]
async fn the_stream_of_a_call_breaks_off_when_its_caller_loses_the_right() {
    let mut node = Node::alone();
    assert!(node.terminate());
    let api = services(node.folder.path()).await;
    let none = Conditions::default;
    let watch = api.call(user(Role::Viewer), endpoint::Watch, [], WatchChanges::default(), (), none());
    let mut lines = watch.await.unwrap().value;
    let forbid = Input::of(&policy("vm:watch")).unwrap();
    api.call(sender(Caller::Host), endpoint::PutClusterPolicy, ["none"], (), forbid, none()).await.unwrap();
    let end = tokio::time::timeout(Duration::from_secs(20), lines.next()).await.unwrap();
    assert_eq!(end.unwrap().unwrap_err().kind(), ErrorKind::PermissionDenied);
    api.consensus.clone().shutdown().await;
}
