//! A small cluster for tests. Other crates get it with the feature `testing`.
#![expect(clippy::unwrap_used, clippy::panic, reason = "only tests call this")]

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::attachments::Mount;
use blixard_api::image::ImageConfig;
use blixard_api::{JobId, MoveId, ProjectName, VmId, VolumeId};
use blixard_netd_api::Subnet;

use crate::storage::{Access, Pool, StorageCommand};
use crate::table::Unguarded;
use crate::{
    Answer, Authority, Capacity, Command, ImageRecord, KernelRecord, NetworkRecord, NodeChange, NodeId,
    Outcome, Proposal, State, TrustRecord, VmRecord,
};

/// A reference to content that does not exist.
pub fn blob(number: u8) -> BlobRef {
    BlobRef { digest: Digest::from_bytes([number; 32]), size_bytes: u64::from(number) }
}

/// An image with the content `blob(1)`.
pub fn image(name: &str) -> ImageRecord {
    ImageRecord {
        name: name.into(),
        project: ProjectName::default(),
        blob: blob(1),
        fs: "erofs".into(),
        created_at_ms: 1,
        config: ImageConfig { command: vec!["/bin/sh".into()], ..ImageConfig::default() },
        source: None,
        ext4: None,
    }
}

/// A kernel with the content `blob(2)` and `blob(3)`.
pub fn kernel(name: &str) -> KernelRecord {
    KernelRecord {
        name: name.into(),
        release: "6.1.0".into(),
        kernel: blob(2),
        initramfs: blob(3),
        modules: vec![],
        created_at_ms: 1,
        module_image: None,
        lacks_erofs: false,
        takes_secrets: false,
        stacks_mounts: false,
        image: None,
        parameters: vec![],
    }
}

/// The first authority of the cluster `c`. The state does not read certificates and keys.
pub fn trust() -> TrustRecord {
    let authority = Authority {
        certificate_pem: "certificate".into(),
        sha256: "digest".into(),
        created_at_ms: 1,
        key_pem: "key".to_owned().into(),
        sealed: None,
    };
    TrustRecord { cluster: "c".into(), version: 1, authorities: vec![authority], signer: 0 }
}

/// The command that creates the cluster, with a network of this prefix length.
pub fn init(prefix: u8) -> Command {
    let network = NetworkRecord {
        name: "default".into(),
        v4: Subnet { gateway: "10.88.0.1".parse().unwrap(), prefix },
        v6: Subnet { gateway: "fd62:1::1".parse().unwrap(), prefix: 64 },
        nat: true,
        mtu: 1500,
        next_host: 2,
        short_name: String::new(),
        ipv4_names_only: false,
        ip_range: None,
        labels: Default::default(),
        annotations: Default::default(),
        more_v4: Vec::new(),
        grows: false,
        allowed: Default::default(),
        allowed_ports: Default::default(),
    };
    Command::InitCluster {
        feature_level: crate::feature_level(),
        network,
        node: NodeId(1),
        node_name: "one".into(),
        lease_ms: crate::LEASE_MS,
        automatic_sizes: false,
    }
}

/// The command that creates the network `default` of a project, with a subnet that follows from the name.
pub fn network(project: &str) -> Command {
    let number = project.bytes().fold(0_u8, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte));
    let gateway = |text: String| text.parse().unwrap();
    Command::Network(crate::NetworkCommand::Create {
        name: format!("{project}/default"),
        v4: Subnet { gateway: gateway(format!("10.64.{number}.1")), prefix: 29 },
        v6: Subnet { gateway: gateway(format!("fd01:{number}::1")), prefix: 64 },
        ipv4_names_only: false,
        ip_range: None,
        labels: Default::default(),
        annotations: Default::default(),
        internal: false,
        grows: false,
    })
}

/// The command that creates a service for the VMs with the label `app=NAME`.
pub fn service(project: &str, name: &str, ports: &[&str]) -> Command {
    let (selector, ports) =
        ([("app".into(), name.into())].into(), ports.iter().map(|port| port.parse().unwrap()).collect());
    let spec = blixard_api::service::ServiceConfig { selector, ports, ..Default::default() };
    crate::service::ServiceChange::Create(spec).of(project.into(), name)
}

/// The command by which a node reports enough capacity for any VM that a test creates.
pub fn tell(node: NodeId) -> Command {
    let capacity =
        Capacity { cpus: 1 << 24, memory_mib: 1 << 40, disk_mib: 1 << 40, arch: Default::default() };
    Command::Node { node, change: NodeChange::Capacity(capacity) }
}

/// The command by which a node reports that its agent can move, pause and suspend VMs.
pub fn mobile(node: NodeId) -> Command {
    Command::Node { node, change: NodeChange::Mobility { has_moves: true, cpu: None } }
}

/// A Ceph pool.
pub fn pool(name: &str) -> Pool {
    Pool { cluster: "ceph".into(), user: "blixard".into(), name: name.into() }
}

/// Adds a storage that these nodes can use.
pub fn storage(cluster: &mut Cluster, name: &str, nodes: &[NodeId]) {
    cluster.run(StorageCommand::Add { name: name.into(), pool: pool(name) }.into()).unwrap();
    let revision = cluster.state.revision();
    for &node in nodes {
        let access = Access { is_usable: true, ..Access::default() };
        cluster
            .run(StorageCommand::Report { name: name.into(), revision, node, access, space: None }.into())
            .unwrap();
    }
}

/// The command that creates a VM from the image `img`.
pub fn create(number: u128, name: &str) -> Command {
    let spec = serde_json::from_str(r#"{"image":"img"}"#).unwrap();
    let project = "default".into();
    Command::CreateVm {
        id: id(number),
        project,
        name: name.into(),
        spec: Box::new(spec),
        node: NodeId(1),
        waits: false,
        attachments: Box::default(),
    }
}

/// The command that creates a VM that writes to the volume `data`.
pub fn create_with_volume(number: u128, name: &str) -> Command {
    let mut command = create(number, name);
    if let Command::CreateVm { attachments, .. } = &mut command {
        let (volume, path) = ("data".to_owned(), "/data".to_owned());
        attachments.mounts =
            vec![Mount { volume, path, read_only: false, size_mib: None, ..Mount::default() }];
    }
    command
}

/// The command that creates the same VM without a start.
pub fn stopped(command: Command) -> Command {
    let Command::CreateVm { id, project, name, spec, node, attachments, .. } = command else {
        panic!("{command:?}")
    };
    Command::CreateStoppedVm { id, project, name, spec, node, attachments }
}

/// An id.
pub fn id(number: u128) -> VmId {
    VmId::from_parts(1_795_000_000_000, number)
}

/// The same as the id of a volume.
pub fn volume_id(number: u128) -> VolumeId {
    VolumeId::from_untyped(id(number))
}

/// The same as the id of a move.
pub fn move_id(number: u128) -> MoveId {
    MoveId::from_untyped(id(number))
}

/// The same as the id of a job.
pub fn job_id(number: u128) -> JobId {
    JobId::from_untyped(id(number))
}

/// A state that counts its revisions by itself.
#[derive(Default)]
pub struct Cluster {
    /// The state.
    pub state: State,
    revision: u64,
    /// The proposer's clock.
    pub now_ms: u64,
    /// Nodes that were declared down up to this revision do not count as recent any more.
    pub settled: u64,
    #[cfg(test)]
    follower: crate::planner::tests::Follower,
}

impl Cluster {
    /// A cluster with an image, a kernel and a network of this prefix length.
    pub fn new(prefix: u8) -> Self {
        Self::at_level(prefix, crate::feature_level())
    }

    /// The same with this feature level.
    pub fn at_level(prefix: u8, level: u32) -> Self {
        let mut cluster = Self { now_ms: 1_795_000_000_000, ..Self::default() };
        let mut command = init(prefix);
        if let Command::InitCluster { feature_level, .. } = &mut command {
            *feature_level = level;
        }
        cluster.run(command).unwrap();
        cluster.run(Command::PutImage(Box::new(image("img")))).unwrap();
        cluster.run(Command::PutKernel(Box::new(kernel("default")))).unwrap();
        cluster.run(tell(NodeId(1))).unwrap();
        cluster
    }

    /// The same with nodes 1 to `nodes`.
    pub fn with_nodes(prefix: u8, nodes: u64) -> Self {
        Self::with_nodes_at(prefix, nodes, crate::feature_level())
    }

    /// The same with this feature level.
    pub fn with_nodes_at(prefix: u8, nodes: u64, level: u32) -> Self {
        let mut cluster = Self::at_level(prefix, level);
        for id in (2..=nodes).map(NodeId) {
            let mut record = crate::NodeRecord::new(id, &format!("n{id}"));
            (record.plan_generation, record.lease_generation) = (1, 1);
            record.feature_level = crate::feature_level();
            cluster.state.nodes.put(record);
        }
        cluster.state.loaded();
        cluster
    }

    /// The same with `each` VMs on every node, which `edit` may change. Every node has this capacity. The
    /// records are inserted directly, because each command checks the whole state in a debug build.
    pub fn crowded(nodes: u64, each: u64, capacity: Capacity, edit: impl Fn(&mut VmRecord)) -> Self {
        let mut cluster = Self::with_nodes(16, nodes);
        let state = &mut cluster.state;
        for node in state.nodes.edit_where(|_| true) {
            (node.offer.capacity, node.offer.has_moves) = (Some(capacity), true);
        }
        let model = vm();
        for number in 0..nodes * each {
            let (name, node) = (format!("v{number}"), NodeId(number % nodes + 1));
            let mut record = VmRecord { id: id(number.into()), name, node, nic: None, ..model.clone() };
            edit(&mut record);
            state.insert_vm(record);
        }
        state.loaded();
        cluster
    }

    /// Suspects a node and, if that is possible, declares it down.
    pub fn lose(&mut self, node: NodeId) -> Outcome {
        self.run(Command::Node { node, change: NodeChange::Suspect })?;
        let suspicion = self.state.node(node).unwrap().offer.suspicion;
        let settled = self.settled;
        self.run(Command::Node { node, change: NodeChange::Down { suspicion, settled } })
    }

    /// Continues from an earlier state, as after `--force-new-cluster`.
    pub fn recover(&mut self, backup: &State) {
        (self.state, self.revision) = (backup.clone(), backup.revision() + (1 << 32));
        self.now_ms += 1000;
        self.state.begin_recovery(self.revision, self.now_ms);
    }

    /// Applies a command.
    pub fn run(&mut self, command: Command) -> Outcome {
        self.propose(command, None)
    }

    /// Applies a command with an idempotency key.
    pub fn propose(&mut self, command: Command, key: Option<crate::Key>) -> Outcome {
        self.revision += 1;
        let outcome =
            self.state.apply(self.revision, &Proposal { now_ms: self.now_ms, key, by: None, command });
        #[cfg(test)]
        self.follower.check(&self.state);
        outcome
    }

    /// Applies a command that returns a VM.
    pub fn vm(&mut self, command: Command) -> VmRecord {
        match self.run(command).unwrap() {
            Answer::Vm { vm, .. } => vm.as_ref().clone(),
            other => panic!("{other:?}"),
        }
    }
}

/// A VM.
pub fn vm() -> VmRecord {
    Cluster::new(16).vm(create(1, "a"))
}
