//! The handler of each declared endpoint.

use axum::extract::{Extension, Path, Request, State};
use axum::response::Response;
use blixard_api::endpoint::{self, Endpoint};
use futures::future::BoxFuture;

use super::error::Failure;
use super::permit::Grant;
use super::streams::Kind;
use super::{
    Shared, applications, audit, cluster, content, controls, doctor, events, images, items, jobs, kernels,
    logs, metrics, named_volumes, networks, nodes, placement, policies, progress, pull, quotas, save,
    secrets, server, stats, streams, update, vm_steps, vms, volume_content, volumes, watch, websocket,
};
use crate::state::{ImageRecord, JobCommand, KernelRecord, Resource};

/// A request that is permitted.
pub(super) struct Permitted {
    pub api: Shared,
    pub grant: Grant,
    pub project: String,
    pub name: String,
    pub request: Request,
}

pub(super) type Handler = fn(Permitted) -> BoxFuture<'static, Result<Response, Failure>>;

/// An endpoint with a handler.
pub(super) trait Served: Endpoint {
    const HANDLER: Handler;
}

macro_rules! serve {
    ($call:ident; $($name:ident => $work:expr;)*) => {$(
        impl Served for endpoint::$name {
            const HANDLER: Handler = |$call| Box::pin(async move { $work.await });
        }
    )*};
}

serve! {
    c;
    ListVms => vms::list(State(c.api), Path(c.project), Extension(c.grant), c.request);
    CreateVm => vms::create(State(c.api), Path(c.project), Extension(c.grant), c.request);
    CheckVmSteps => vm_steps::check(State(c.api), Path(c.project), Extension(c.grant), c.request);
    GetVm => vms::read(&c.api, &c.project, &c.name, &c.request.into_parts().0.uri);
    StartVm => vms::start(&c.api, &c.project, &c.name, c.request);
    StopVm => vms::stop(&c.api, &c.project, &c.name, c.request);
    RestartVm => update::restart(&c.api, &c.project, &c.name, c.request);
    ForkVm => vms::fork(&c.api, &c.project, &c.name, c.request);
    RestoreVm => vms::restore(&c.api, &c.project, &c.name, c.request);
    UpdateVm => update::patch(State(c.api), Path((c.project, c.name)), Extension(c.grant), c.request);
    DeleteVm => vms::delete(State(c.api), Path((c.project, c.name)), c.request);
    GetVmLogs => vm_logs(c);
    ExecVm => websocket::open(c.api, &c.project, &c.name, c.request, Kind::Exec);
    OpenVmConsole => websocket::open(c.api, &c.project, &c.name, c.request, Kind::Console);
    ExecVmRaw => streams::open(c.api, &c.project, &c.name, c.request, Kind::Exec);
    OpenVmConsoleRaw => streams::open(c.api, &c.project, &c.name, c.request, Kind::Console);
    ListNetworks =>
        items::list(State(c.api), Path(c.project), c.request, false, Resource::Networks, networks::page);
    CreateNetwork => networks::create(State(c.api), Path(c.project), Extension(c.grant), c.request);
    GetNetwork => items::read(State(c.api), Path((c.project, c.name)), c.request, networks::find, None);
    AllowNetwork =>
        networks::set_access(State(c.api), Path((c.project, c.name)), Extension(c.grant), c.request, true);
    DenyNetwork =>
        networks::set_access(State(c.api), Path((c.project, c.name)), Extension(c.grant), c.request, false);
    UpdateNetwork => networks::update(State(c.api), Path((c.project, c.name)), c.request);
    DeleteNetwork => networks::delete(State(c.api), Path((c.project, c.name)), c.request);
    ListJobs => items::list(State(c.api), Path(c.project), c.request, false, Resource::Jobs, jobs::page);
    CreateJob => jobs::create(State(c.api), Path(c.project), Extension(c.grant), c.request);
    GetJob => items::read(State(c.api), Path((c.project, c.name)), c.request, jobs::find_view, None);
    GetJobLogs => jobs::logs(&c.api, &c.project, &c.name, &c.request.into_parts().0.uri);
    PutJob => jobs::replace(State(c.api), Path((c.project, c.name)), Extension(c.grant), c.request);
    RunJob =>
        jobs::act(State(c.api), Path((c.project, c.name)), c.request, |job, _| Ok(JobCommand::Run { id: job.id }));
    PauseJob =>
        jobs::act(State(c.api), Path((c.project, c.name)), c.request, |job, _| jobs::pause(job, None));
    ResumeJob =>
        jobs::act(State(c.api), Path((c.project, c.name)), c.request, |job, now| jobs::pause(job, Some(now)));
    DeleteJob => jobs::delete(State(c.api), Path((c.project, c.name)), c.request);
    ListVolumes =>
        items::list(State(c.api), Path(c.project), c.request, true, Resource::Volumes, named_volumes::page);
    CreateVolume => named_volumes::create(State(c.api), Path(c.project), c.request);
    GetVolume =>
        items::read(State(c.api), Path((c.project, c.name)), c.request, named_volumes::find_view, Some(named_volumes::missing));
    GrowVolume => named_volumes::grow(&c.api, &c.project, &c.name, c.request);
    ExportVolume => volume_content::export(&c.api, &c.project, &c.name, c.request);
    ImportVolume => volume_content::import(&c.api, &c.project, &c.name, c.request);
    RestoreSnapshot => volume_content::restore(&c.api, &c.project, &c.name, c.request);
    DeleteVolume => named_volumes::delete(State(c.api), Path((c.project, c.name)), c.request);
    ListKeptVolumes => volumes::list(State(c.api), c.request.into_parts().0.uri);
    DeleteKeptVolume => volumes::remove(State(c.api), Path(c.name), c.request);
    AttachKeptVolume => volumes::attach(&c.api, &c.name, c.request);
    AdoptKeptVolume => volumes::adopt(&c.api, &c.name, c.request);
    TagImage => images::tag(&c.api, &c.name, c.request);
    ImportImageKernel => kernels::import_from(&c.api, &c.name, c.request);
    SaveImages => save::save(&c.api, &c.request.into_parts().0.uri);
    PullImage => pull::pull(c.api, &c.grant, c.request);
    PruneImages => images::prune(&c.api, c.request);
    ListImages => content::list::<ImageRecord>(State(c.api), c.request);
    ImportImage => content::upload::<ImageRecord>(State(c.api), c.request);
    GetImage => content::get::<ImageRecord>(State(c.api), Path(c.name), c.request);
    DeleteImage => content::delete::<ImageRecord>(State(c.api), Path(c.name), c.request);
    ListKernels => content::list::<KernelRecord>(State(c.api), c.request);
    ImportKernel => content::upload::<KernelRecord>(State(c.api), c.request);
    GetKernel => content::get::<KernelRecord>(State(c.api), Path(c.name), c.request);
    DeleteKernel => content::delete::<KernelRecord>(State(c.api), Path(c.name), c.request);
    ListClusterPolicies =>
        policies::list(State(c.api), place(c.project, c.name), c.request.into_parts().0.uri);
    GetClusterPolicy => policies::read(State(c.api), place(c.project, c.name), c.request.into_parts().0.uri);
    PutClusterPolicy => policies::put(State(c.api), place(c.project, c.name), Extension(c.grant), c.request);
    DeleteClusterPolicy => policies::delete(State(c.api), place(c.project, c.name), c.request);
    TestClusterPolicies => policies::test(State(c.api), place(c.project, c.name), c.request);
    ListProjectPolicies =>
        policies::list(State(c.api), place(c.project, c.name), c.request.into_parts().0.uri);
    GetProjectPolicy => policies::read(State(c.api), place(c.project, c.name), c.request.into_parts().0.uri);
    PutProjectPolicy => policies::put(State(c.api), place(c.project, c.name), Extension(c.grant), c.request);
    DeleteProjectPolicy => policies::delete(State(c.api), place(c.project, c.name), c.request);
    TestProjectPolicies => policies::test(State(c.api), place(c.project, c.name), c.request);
    ListSecrets => secrets::list(State(c.api), Path(c.project), c.request.into_parts().0.uri);
    GetSecret => secrets::read(State(c.api), Path((c.project, c.name)), c.request.into_parts().0.uri);
    PutSecret => secrets::set(State(c.api), Path((c.project, c.name)), c.request);
    DeleteSecret => secrets::delete(State(c.api), Path((c.project, c.name)), c.request);
    RotateSecretKey => cluster::rotate_secret_key(&c.api, c.request);
    ListQuotas => quotas::list(State(c.api), Extension(c.grant), c.request.into_parts().0.uri);
    GetQuota => quotas::get(State(c.api), Path(c.project), c.request.into_parts().0.uri);
    PutQuota => quotas::set(State(c.api), Path(c.project), c.request);
    GetApplication =>
        items::read(State(c.api), Path((c.project, c.name)), c.request, applications::find, None);
    PutApplication => applications::keep(State(c.api), Path((c.project, c.name)), c.request);
    DeleteApplication => applications::forget(State(c.api), Path((c.project, c.name)), c.request);
    ListNodes => nodes::list(State(c.api), c.request.into_parts().0.uri);
    GetNode => nodes::get(State(c.api), Path(c.name), c.request.into_parts().0.uri);
    CordonNode => nodes::cordon(&c.api, &c.name, c.request, true);
    UncordonNode => nodes::cordon(&c.api, &c.name, c.request, false);
    DrainNode => placement::drain(&c.api, &c.name, c.request);
    AnnounceNodeReboot => placement::reboot(&c.api, &c.name, c.request);
    DeclareNodeDown => placement::down(&c.api, &c.name, c.request);
    DeleteNode => nodes::delete(State(c.api), Path(c.name), c.request);
    CheckNode => doctor::of_node(State(c.api), Path(c.name), c.request);
    GetNodePolicy => placement::policy(State(c.api), Path(c.name));
    PutNodePolicy => placement::set_policy(State(c.api), Path(c.name), c.request);
    GetCluster => cluster::status(State(c.api), c.request);
    GetAuthorities => cluster::authorities(State(c.api), c.request);
    InitCluster => cluster::init(&c.api, c.request);
    JoinCluster => cluster::join_cluster(&c.api, c.request);
    AdmitNode => cluster::admit(&c.api, c.request);
    TransferLeader => cluster::transfer(&c.api, c.request);
    RotateAuthority => cluster::rotate(&c.api, c.request);
    RaiseLevel => cluster::raise(&c.api, c.request);
    LimitDown => cluster::limit_down(&c.api, c.request);
    ListTokens => nodes::list_api_tokens(State(c.api), c.request.into_parts().0.uri);
    CreateToken => nodes::create_api_token(State(c.api), c.request);
    GetToken => nodes::get_api_token(State(c.api), Path(c.name), c.request.into_parts().0.uri);
    DeleteToken => nodes::delete_api_token(State(c.api), Path(c.name), c.request);
    ListJoinTokens => nodes::list_join_tokens(State(c.api), c.request.into_parts().0.uri);
    CreateJoinToken => nodes::create_join_token(State(c.api), c.request);
    DeleteJoinToken => nodes::delete_join_token(State(c.api), Path(c.name), c.request);
    Watch => watch::watch(State(c.api), Extension(c.grant), c.request);
    ListEvents => events::events(State(c.api), Extension(c.grant), c.request);
    GetStats => stats::list(State(c.api), Extension(c.grant), c.request.into_parts().0.uri);
    ReadClusterAudit => audit::read(State(c.api), None, c.request.into_parts().0.uri);
    ReadProjectAudit => audit::read(State(c.api), Some(c.project), c.request.into_parts().0.uri);
    GetAuditChains => audit::chains(State(c.api), c.request.into_parts().0.uri);
    GetVersion => server::version(State(c.api), c.request);
    GetOpenapi => server::openapi(c.request);
    GetHealth => server::health(State(c.api), c.request);
    GetProgress => progress::get(State(c.api), Path(c.name), c.request);
    CheckHost => doctor::here(State(c.api), c.request);
    ReloadSettings => controls::reload(State(c.api), c.request);
    GetMetrics => metrics::scrape(State(c.api), c.request);
}

fn place(project: String, name: String) -> Path<policies::Place> {
    Path(policies::Place { project, name })
}

async fn vm_logs(Permitted { api, project, name, request, .. }: Permitted) -> Result<Response, Failure> {
    if websocket::is_wanted(request.headers()) {
        return websocket::logs(api, &project, &name, request).await;
    }
    logs::logs(api, &project, &name, request).await
}
