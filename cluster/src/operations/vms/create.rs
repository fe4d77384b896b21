//! Creates VMs.

use blixard_api::endpoint;
use blixard_api::endpoint::body::OrDryRun;
use blixard_api::placement::PlacementView;
use blixard_api::vm::{CreateVm, VmView};
use http::StatusCode;

use super::node_loss;
use crate::hooks::notice::Subject;
use crate::operations::options::NewVm;
use crate::operations::vm_admission::admit;
use crate::operations::{Call, Input, Operation, Replied, Reply};
use crate::state::{Answer, Resource};

impl Operation for endpoint::CreateVm {
    type Options = NewVm;

    async fn run(
        cx: &Call<Self>,
        NewVm { dry_run, stopped }: NewVm,
        body: Input<CreateVm>,
    ) -> Replied<OrDryRun<VmView, PlacementView>> {
        let (api, caller, project) = (&cx.api, &cx.caller, &cx.project);
        let expected = cx.expected()?;
        let request_us = api.consensus.clock().monotonic_us();
        let key = cx.key(body.bytes())?;
        let list = Resource::Vms(project.clone());
        if let Some((revision, kept)) = api.recall_or_check(key.as_ref(), expected, list).await? {
            return Ok(api.vm_answer(revision, kept)?.map(OrDryRun::Done));
        }
        let mut wanted = match api.check_new(project, &body) {
            // An image may just have been added, or a larger node may have joined, through another node.
            Err(failure)
                if failure.status == StatusCode::INSUFFICIENT_STORAGE
                    || failure.body.details.iter().any(|detail| detail.code == "not_found") =>
            {
                api.catch_up().await?;
                // An earlier attempt of this request may have succeeded while the image was still there.
                if let Some((revision, kept)) = api.recall(key.as_ref())? {
                    return Ok(api.vm_answer(revision, kept)?.map(OrDryRun::Done));
                }
                api.check_new(project, &body)?
            }
            checked => checked?,
        };
        api.check_standby_of_vm(None, &wanted.spec, body.bytes())?;
        let wanted = {
            let state = api.consensus.replica().state();
            node_loss::of_new(&state, project, body.bytes(), &mut wanted);
            admit(caller, &state, wanted, ())?
        };
        if dry_run {
            let revision = {
                let state = api.consensus.replica().state();
                state.check_quota(project, &wanted.spec)?;
                state.revision()
            };
            return Ok(Reply::at(revision, OrDryRun::DryRun(api.explain(caller, project, &wanted)?)));
        }
        let name = wanted.name.as_deref().unwrap_or_default();
        let subject = || Subject::new_vm(project, name, wanted.id, &wanted.spec, &wanted.attachments);
        api.before_create(project, wanted.id, subject).await?;
        api.ensure_kernel(project, &wanted.spec).await?;
        api.ensure_readable(project, &wanted.spec.image, wanted.spec.kernel.as_deref()).await?;
        api.ensure_network(project, &wanted.spec, &wanted.attachments).await?;
        let (revision, done) = api.create_placed(caller, (key, expected), project, &wanted, stopped).await?;
        if let Answer::Vm { vm, created: true } = &done {
            api.local.requested(vm.id, vm.start, request_us);
            api.share_name(project, &vm.name).await;
        }
        Ok(api.vm_answer(revision, done)?.map(OrDryRun::Done))
    }
}
