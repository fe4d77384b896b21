//! The stored form of the state: records as JSON, each with its key.

use std::fmt;
use std::sync::Arc;

use blixard_api::VmId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::version::{Resource, VersionRecord};
use super::{
    ApiTokenRecord, ImageRecord, JoinTokenRecord, KeptAnswer, KernelRecord, NetworkRecord, NodeId,
    NodeRecord, ProjectRecord, State, VmRecord, VolumeRecord,
};

/// The key of a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordKey {
    /// The cluster.
    Cluster,
    /// A node.
    Node(NodeId),
    /// A network by name.
    Network(String),
    /// An image by name.
    Image(String),
    /// A kernel by name.
    Kernel(String),
    /// A VM.
    Vm(VmId),
    /// A kept answer by idempotency key.
    Answer(String),
    /// The authorities that nodes trust.
    Trust,
    /// A join token by the digest of its secret.
    JoinToken(String),
    /// An API token by name.
    ApiToken(String),
    /// The policies of a project, or of the cluster.
    Policies(String),
    /// The newest line of the audit log.
    Audit,
    /// A project by name.
    Project(String),
    /// A named volume.
    Volume(VmId),
    /// A secret by project and name.
    Secret(String, String),
    /// A job.
    Job(VmId),
    /// The output of a run by job and number.
    JobOutput(VmId, u64),
    /// The version of a resource.
    Version(Resource),
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Node(id) => write!(f, "node/{id}"),
            Self::Network(name) => write!(f, "network/{name}"),
            Self::Image(name) => write!(f, "image/{name}"),
            Self::Kernel(name) => write!(f, "kernel/{name}"),
            Self::Vm(id) => write!(f, "vm/{id}"),
            Self::Answer(key) => write!(f, "answer/{key}"),
            Self::Trust => f.write_str("trust"),
            Self::JoinToken(sha256) => write!(f, "join-token/{sha256}"),
            Self::ApiToken(name) => write!(f, "api-token/{name}"),
            Self::Policies(project) => write!(f, "policies/{project}"),
            Self::Audit => f.write_str("audit"),
            Self::Project(name) => write!(f, "project/{name}"),
            Self::Volume(id) => write!(f, "volume/{id}"),
            Self::Secret(project, name) => write!(f, "secret/{project}/{name}"),
            Self::Job(id) => write!(f, "job/{id}"),
            Self::JobOutput(job, run) => write!(f, "job-output/{job}/{run}"),
            Self::Version(resource) => write!(f, "version/{resource}"),
        }
    }
}

/// Why a record cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The key belongs to no kind of record.
    #[error("{0:?} is not the key of a record")]
    Key(String),
    /// The stored text is not a record of this kind.
    #[error("cannot read the record {key}")]
    Value {
        /// Its key.
        key: String,
        /// The cause.
        #[source]
        source: serde_json::Error,
    },
    /// The record cannot be encoded.
    #[error("cannot encode the record {key}")]
    Encode {
        /// Its key.
        key: String,
        /// The cause.
        #[source]
        source: serde_json::Error,
    },
}

impl State {
    /// The record with this key in its stored form; `None` if there is none (any more).
    ///
    /// # Errors
    /// [`RecordError::Encode`].
    pub fn record(&self, key: &RecordKey) -> Result<Option<Vec<u8>>, RecordError> {
        match key {
            RecordKey::Cluster => encode(key, self.cluster.as_ref()),
            RecordKey::Node(id) => encode(key, self.nodes.get(id)),
            RecordKey::Network(name) => encode(key, self.networks.get(name)),
            RecordKey::Image(name) => encode(key, self.images.get(name)),
            RecordKey::Kernel(name) => encode(key, self.kernels.get(name)),
            RecordKey::Vm(id) => encode(key, self.vms.get(id)),
            RecordKey::Answer(text) => encode(key, self.answers.get(text)),
            RecordKey::Trust => encode(key, self.trust.as_ref()),
            RecordKey::JoinToken(sha256) => encode(key, self.join_tokens.get(sha256)),
            RecordKey::ApiToken(name) => encode(key, self.api_tokens.get(name)),
            RecordKey::Policies(project) => encode(key, self.access.policies.get(project)),
            RecordKey::Audit => encode(key, self.access.head.as_ref()),
            RecordKey::Project(name) => encode(key, self.projects.get(name)),
            RecordKey::Volume(id) => encode(key, self.volumes.get(id)),
            RecordKey::Secret(project, name) => encode(key, self.secret(project, name)),
            RecordKey::Job(id) => encode(key, self.jobs.records.get(id)),
            RecordKey::JobOutput(job, run) => encode(key, self.jobs.outputs.get(&(*job, *run))),
            RecordKey::Version(resource) => encode(key, self.versions.get(resource)),
        }
    }

    /// The keys of all records.
    pub fn keys(&self) -> Vec<RecordKey> {
        let mut keys = Vec::new();
        keys.extend(self.cluster.iter().map(|_| RecordKey::Cluster));
        keys.extend(self.nodes.keys().map(|id| RecordKey::Node(*id)));
        keys.extend(self.networks.keys().cloned().map(RecordKey::Network));
        keys.extend(self.images.keys().cloned().map(RecordKey::Image));
        keys.extend(self.kernels.keys().cloned().map(RecordKey::Kernel));
        keys.extend(self.vms.keys().map(|id| RecordKey::Vm(*id)));
        keys.extend(self.answers.keys().cloned().map(RecordKey::Answer));
        keys.extend(self.trust.iter().map(|_| RecordKey::Trust));
        keys.extend(self.join_tokens.keys().cloned().map(RecordKey::JoinToken));
        keys.extend(self.api_tokens.keys().cloned().map(RecordKey::ApiToken));
        keys.extend(self.access.keys());
        keys.extend(self.projects.keys().cloned().map(RecordKey::Project));
        keys.extend(self.volumes.keys().copied().map(RecordKey::Volume));
        keys.extend(self.secrets.keys().cloned().map(|(project, name)| RecordKey::Secret(project, name)));
        keys.extend(self.job_keys());
        keys.extend(self.versions.keys().cloned().map(RecordKey::Version));
        keys
    }

    /// Rebuilds the state from stored records.
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn from_records(
        revision: u64,
        records: impl IntoIterator<Item = (String, Vec<u8>)>,
    ) -> Result<Self, RecordError> {
        let mut state = Self::begin(revision);
        for (key, value) in records {
            state.load(&key, &value)?;
        }
        state.loaded();
        Ok(state)
    }

    /// An empty state of this revision, to be filled with stored records.
    pub fn begin(revision: u64) -> Self {
        Self { revision, ..Self::default() }
    }

    /// Adds a stored record.
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn load(&mut self, key: &str, value: &[u8]) -> Result<(), RecordError> {
        let kind = key.split_once('/').map_or(key, |(kind, _)| kind);
        match kind {
            "cluster" => self.cluster = Some(decode(key, value)?),
            "node" => {
                let node: Arc<NodeRecord> = decode(key, value)?;
                self.nodes.insert(node.id, node);
            }
            "network" => {
                let network: Arc<NetworkRecord> = decode(key, value)?;
                self.networks.insert(network.name.clone(), network);
            }
            "image" => {
                let image: Arc<ImageRecord> = decode(key, value)?;
                self.images.insert(image.name.clone(), image);
            }
            "kernel" => {
                let kernel: Arc<KernelRecord> = decode(key, value)?;
                self.kernels.insert(kernel.name.clone(), kernel);
            }
            "vm" => {
                let vm: Arc<VmRecord> = decode(key, value)?;
                self.index(&vm);
                self.vms.insert(vm.id, vm);
            }
            "answer" => {
                let kept: Arc<KeptAnswer> = decode(key, value)?;
                self.answer_ages.insert(kept.revision, kept.key.clone());
                self.answers.insert(kept.key.clone(), kept);
            }
            "trust" => self.trust = Some(decode(key, value)?),
            "join-token" => {
                let token: Arc<JoinTokenRecord> = decode(key, value)?;
                self.join_tokens.insert(token.sha256.clone(), token);
            }
            "api-token" => {
                let token: Arc<ApiTokenRecord> = decode(key, value)?;
                self.api_tokens.insert(token.name.clone(), token);
            }
            "policies" => self.access.load(decode(key, value)?),
            "audit" => self.access.head = Some(decode(key, value)?),
            "project" => {
                let project: Arc<ProjectRecord> = decode(key, value)?;
                self.projects.insert(project.name.clone(), project);
            }
            "volume" => {
                let volume: Arc<VolumeRecord> = decode(key, value)?;
                self.index_volume(&volume);
                self.volumes.insert(volume.id, volume);
            }
            "secret" => self.add_secret(decode(key, value)?),
            "job" => self.jobs.add(decode(key, value)?),
            "job-output" => self.jobs.add_output(decode(key, value)?),
            "version" => {
                let version: Arc<VersionRecord> = decode(key, value)?;
                self.versions.insert(version.resource.clone(), version);
            }
            _ => return Err(RecordError::Key(key.to_owned())),
        }
        Ok(())
    }
}

fn encode<T: Serialize>(key: &RecordKey, record: Option<&Arc<T>>) -> Result<Option<Vec<u8>>, RecordError> {
    let Some(record) = record else { return Ok(None) };
    let bytes = serde_json::to_vec(record.as_ref());
    bytes.map(Some).map_err(|source| RecordError::Encode { key: key.to_string(), source })
}

fn decode<T: DeserializeOwned>(key: &str, value: &[u8]) -> Result<Arc<T>, RecordError> {
    let record = serde_json::from_slice(value);
    record.map(Arc::new).map_err(|source| RecordError::Value { key: key.to_owned(), source })
}
