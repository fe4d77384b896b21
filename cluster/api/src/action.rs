//! The actions that roles and policies permit. Each [endpoint](crate::endpoint) has one.

use std::fmt;

/// Which role permits an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// Every role. There is nothing to protect, or the answer contains only what the caller may read.
    Public,
    /// Viewers.
    Read,
    /// Operators.
    Write,
    /// Admins, also those of a project.
    Manage,
    /// Admins of the whole cluster.
    Administer,
}

impl Group {
    /// All groups.
    pub const ALL: [Self; 5] = [Self::Public, Self::Read, Self::Write, Self::Manage, Self::Administer];

    /// Its name in policies.
    pub fn name(self) -> &'static str {
        match self {
            Self::Public => "public",
            Self::Read => "read",
            Self::Write => "write",
            Self::Manage => "manage",
            Self::Administer => "administer",
        }
    }
}

/// The kind of resource that an action is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The cluster, with all that belongs to no project.
    Cluster,
    /// A project.
    Project,
    /// A project, or the cluster if the request names none.
    Scope,
    /// A VM.
    Vm,
    /// A named volume.
    Volume,
    /// A network.
    Network,
    /// A job.
    Job,
    /// An application.
    Application,
    /// A secret.
    Secret,
    /// A service.
    Service,
}

impl Kind {
    /// Its entity types in the schema of policies.
    pub fn types(self) -> &'static str {
        match self {
            Self::Cluster => "Cluster",
            Self::Project => "Project",
            Self::Scope => "Project, Cluster",
            Self::Vm => "Vm",
            Self::Volume => "Volume",
            Self::Network => "Network",
            Self::Job => "Job",
            Self::Application => "Application",
            Self::Secret => "Secret",
            Self::Service => "Service",
        }
    }
}

macro_rules! actions {
    ($($variant:ident = $name:literal, $group:ident, $kind:ident;)*) => {
        /// What a request does. Stored policies and audit logs contain the names, so these never change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Action {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl Action {
            /// All actions, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Its name in policies, refusals and the audit log.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// Which role permits it.
            pub fn group(self) -> Group {
                match self { $(Self::$variant => Group::$group),* }
            }

            /// What it is about.
            pub fn kind(self) -> Kind {
                match self { $(Self::$variant => Kind::$kind),* }
            }
        }
    };
}

actions! {
    VersionRead = "version:read", Public, Cluster;
    ImageRead = "image:read", Public, Cluster;
    KernelRead = "kernel:read", Public, Cluster;
    AddressPoolRead = "address-pool:read", Public, Cluster;
    BackupTargetList = "backup-target:list", Public, Cluster;
    StorageList = "storage:list", Public, Cluster;
    CaRead = "ca:read", Public, Cluster;
    EventList = "event:list", Public, Cluster;
    StatsList = "stats:list", Public, Cluster;
    QuotaList = "quota:list", Public, Cluster;
    VmWatch = "vm:watch", Public, Cluster;
    VmList = "vm:list", Read, Project;
    VolumeList = "volume:list", Read, Project;
    KeptDiskList = "kept-disk:list", Read, Project;
    NetworkList = "network:list", Read, Project;
    JobList = "job:list", Read, Project;
    ServiceList = "service:list", Read, Project;
    SecretList = "secret:list", Read, Project;
    AddressList = "address:list", Read, Project;
    ShareList = "share:list", Read, Project;
    BackupRead = "backup:read", Read, Project;
    ScheduleRead = "schedule:read", Read, Project;
    MoveRead = "move:read", Read, Project;
    QuotaRead = "quota:read", Read, Project;
    ProjectImageRead = "project-image:read", Read, Project;
    ProjectImageSave = "project-image:save", Read, Project;
    VmRead = "vm:read", Read, Vm;
    VmLogs = "vm:logs", Read, Vm;
    VolumeRead = "volume:read", Read, Volume;
    NetworkRead = "network:read", Read, Network;
    JobRead = "job:read", Read, Job;
    JobLogs = "job:logs", Read, Job;
    ServiceRead = "service:read", Read, Service;
    ApplicationRead = "application:read", Read, Application;
    SecretRead = "secret:read", Read, Secret;
    ClusterRead = "cluster:read", Read, Cluster;
    NodeRead = "node:read", Read, Cluster;
    MetricsRead = "metrics:read", Read, Cluster;
    ImageSave = "image:save", Read, Cluster;
    KeptVolumeList = "kept-volume:list", Read, Cluster;
    VmCreate = "vm:create", Write, Project;
    VolumeCreate = "volume:create", Write, Project;
    AddressAdd = "address:add", Write, Project;
    AddressRelease = "address:release", Write, Project;
    ShareMount = "share:mount", Write, Project;
    VmDockerSocket = "vm:docker-socket", Write, Project;
    KeptDiskAttach = "kept-disk:attach", Write, Project;
    KeptDiskAdopt = "kept-disk:adopt", Write, Project;
    KeptDiskDelete = "kept-disk:delete", Write, Project;
    BackupCreate = "backup:create", Write, Project;
    BackupVerify = "backup:verify", Write, Project;
    BackupRestore = "backup:restore", Write, Project;
    BackupDelete = "backup:delete", Write, Project;
    SchedulePut = "schedule:put", Write, Project;
    ScheduleDelete = "schedule:delete", Write, Project;
    MoveCancel = "move:cancel", Write, Project;
    NetworkCreate = "network:create", Write, Project;
    JobCreate = "job:create", Write, Project;
    ServiceCreate = "service:create", Write, Project;
    ProjectImageImport = "project-image:import", Write, Project;
    ProjectImagePull = "project-image:pull", Write, Project;
    ProjectImageTag = "project-image:tag", Write, Project;
    ProjectImagePrune = "project-image:prune", Write, Project;
    ProjectImageDelete = "project-image:delete", Write, Project;
    VmUpdate = "vm:update", Write, Vm;
    VmDelete = "vm:delete", Write, Vm;
    VmStart = "vm:start", Write, Vm;
    VmStop = "vm:stop", Write, Vm;
    VmRestart = "vm:restart", Write, Vm;
    VmFork = "vm:fork", Write, Vm;
    VmRestore = "vm:restore", Write, Vm;
    VmMoveDisk = "vm:move-disk", Write, Vm;
    VmMigrate = "vm:migrate", Write, Vm;
    VmExport = "vm:export", Write, Vm;
    VmExec = "vm:exec", Write, Vm;
    VmConsole = "vm:console", Write, Vm;
    VolumeGrow = "volume:grow", Write, Volume;
    VolumeUpdate = "volume:update", Write, Volume;
    VolumeMove = "volume:move", Write, Volume;
    VolumeExport = "volume:export", Write, Volume;
    VolumeImport = "volume:import", Write, Volume;
    VolumeRestore = "volume:restore", Write, Volume;
    VolumeDelete = "volume:delete", Write, Volume;
    NetworkUpdate = "network:update", Write, Network;
    NetworkAllow = "network:allow", Write, Network;
    NetworkDeny = "network:deny", Write, Network;
    NetworkDelete = "network:delete", Write, Network;
    JobUpdate = "job:update", Write, Job;
    JobRun = "job:run", Write, Job;
    JobPause = "job:pause", Write, Job;
    JobResume = "job:resume", Write, Job;
    JobDelete = "job:delete", Write, Job;
    ServiceUpdate = "service:update", Write, Service;
    ServiceDelete = "service:delete", Write, Service;
    ApplicationUpdate = "application:update", Write, Application;
    ApplicationDelete = "application:delete", Write, Application;
    SecretSet = "secret:set", Write, Secret;
    SecretDelete = "secret:delete", Write, Secret;
    PolicyRead = "policy:read", Manage, Scope;
    PolicyTest = "policy:test", Manage, Scope;
    PolicyPut = "policy:put", Manage, Scope;
    PolicyDelete = "policy:delete", Manage, Scope;
    AuditRead = "audit:read", Manage, Scope;
    QuotaSet = "quota:set", Administer, Project;
    OutboundSet = "outbound:set", Administer, Project;
    NetworkChooseAddresses = "network:choose-addresses", Administer, Project;
    VmPublishSsh = "vm:publish-ssh", Administer, Project;
    VmTolerate = "vm:tolerate", Administer, Project;
    DeviceUse = "device:use", Administer, Project;
    VmPreemptOthers = "vm:preempt-others", Administer, Project;
    ImageImport = "image:import", Administer, Cluster;
    ImagePull = "image:pull", Administer, Cluster;
    ImageTag = "image:tag", Administer, Cluster;
    ImagePrune = "image:prune", Administer, Cluster;
    ImageDelete = "image:delete", Administer, Cluster;
    AddressPoolPut = "address-pool:put", Administer, Cluster;
    AddressPoolDelete = "address-pool:delete", Administer, Cluster;
    KernelImport = "kernel:import", Administer, Cluster;
    KernelDelete = "kernel:delete", Administer, Cluster;
    KeptVolumeAttach = "kept-volume:attach", Administer, Cluster;
    KeptVolumeAdopt = "kept-volume:adopt", Administer, Cluster;
    KeptVolumeDelete = "kept-volume:delete", Administer, Cluster;
    NodeCordon = "node:cordon", Administer, Cluster;
    NodeUncordon = "node:uncordon", Administer, Cluster;
    NodeDrain = "node:drain", Administer, Cluster;
    NodeReboot = "node:reboot", Administer, Cluster;
    NodeDown = "node:down", Administer, Cluster;
    NodeConfigure = "node:configure", Administer, Cluster;
    NodeDelete = "node:delete", Administer, Cluster;
    NodeJoin = "node:join", Administer, Cluster;
    ClusterInit = "cluster:init", Administer, Cluster;
    ClusterTransferLeader = "cluster:transfer-leader", Administer, Cluster;
    ClusterRotateAuthority = "cluster:rotate-authority", Administer, Cluster;
    ClusterRotateSecretKey = "cluster:rotate-secret-key", Administer, Cluster;
    ClusterRaiseLevel = "cluster:raise-level", Administer, Cluster;
    ClusterLimitDown = "cluster:limit-down", Administer, Cluster;
    ClusterReadMesh = "cluster:read-mesh", Administer, Cluster;
    ClusterUpdateMesh = "cluster:update-mesh", Administer, Cluster;
    ClusterSetDefaults = "cluster:set-defaults", Administer, Cluster;
    ClusterReadRestore = "cluster:read-restore", Administer, Cluster;
    ClusterFinishRestore = "cluster:finish-restore", Administer, Cluster;
    ClusterReadBackups = "cluster:read-backups", Administer, Cluster;
    ClusterBackUp = "cluster:back-up", Administer, Cluster;
    ClusterRestore = "cluster:restore", Administer, Cluster;
    ClusterReadRecoveryKey = "cluster:read-recovery-key", Administer, Cluster;
    BackupTargetPut = "backup-target:put", Administer, Cluster;
    BackupTargetSync = "backup-target:sync", Administer, Cluster;
    BackupTargetDelete = "backup-target:delete", Administer, Cluster;
    StoragePut = "storage:put", Administer, Cluster;
    StorageDelete = "storage:delete", Administer, Cluster;
    NotifierList = "notifier:list", Administer, Cluster;
    NotifierPut = "notifier:put", Administer, Cluster;
    NotifierTest = "notifier:test", Administer, Cluster;
    NotifierDelete = "notifier:delete", Administer, Cluster;
    TokenList = "token:list", Administer, Cluster;
    TokenCreate = "token:create", Administer, Cluster;
    TokenDelete = "token:delete", Administer, Cluster;
    JoinTokenList = "join-token:list", Administer, Cluster;
    JoinTokenCreate = "join-token:create", Administer, Cluster;
    JoinTokenDelete = "join-token:delete", Administer, Cluster;
    ConfigReload = "config:reload", Administer, Cluster;
    Other = "other", Administer, Cluster;
}

impl Action {
    /// The action that does the same for the whole cluster. A `forbid` that names it also covers this one.
    pub fn of_cluster(self) -> Option<Self> {
        Some(match self {
            Self::ProjectImageRead => Self::ImageRead,
            Self::ProjectImageSave => Self::ImageSave,
            Self::ProjectImageImport => Self::ImageImport,
            Self::ProjectImagePull => Self::ImagePull,
            Self::ProjectImageTag => Self::ImageTag,
            Self::ProjectImagePrune => Self::ImagePrune,
            Self::ProjectImageDelete => Self::ImageDelete,
            Self::KeptDiskList => Self::KeptVolumeList,
            Self::KeptDiskAttach => Self::KeptVolumeAttach,
            Self::KeptDiskAdopt => Self::KeptVolumeAdopt,
            Self::KeptDiskDelete => Self::KeptVolumeDelete,
            _ => return None,
        })
    }

    /// The action with this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|action| action.name() == name)
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
