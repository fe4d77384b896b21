//! Chooses what the VMs of a run are, and gives the cluster their network, image and kernel.

use blixard_api::endpoint;
use blixard_api::image::PullImage;
use blixard_api::network::CreateNetwork;
use blixard_api::placement::{Condition, Constraint, NodePolicy, Placement, Toleration};
use blixard_api::server::{Finding, FindingCode};
use blixard_api::vm::VmSpec;
use blixard_workflow::error::unless;

use super::name::LABEL;
use super::options::{DensityOptions, GuestChoice};
use super::results::{GuestKind, Guests};
use super::small_guest;
use crate::error::CliError;
use crate::remote::context::Context;
use crate::remote::pull::{self, Audience};

/// The agent's check of the guests that the host runs.
const KVM_CHECK: &str = "/dev/kvm";
/// The workload of a Linux guest. Some versions of `sleep` do not know `infinity`.
const WORKLOAD: [&str; 2] = ["sleep", "2147483647"];

/// What the agent has found out about KVM.
pub fn kvm(findings: &[Finding]) -> Option<&Finding> {
    findings.iter().find(|finding| finding.check == KVM_CHECK)
}

/// The guests for these options, on a host with this finding about KVM.
pub fn choose(options: &DensityOptions, kvm: Option<&Finding>) -> Guests {
    let kind = kind(options.guests, kvm);
    let is_linux = kind == GuestKind::Linux;
    Guests {
        kind,
        image: is_linux.then(|| options.image.clone()),
        command: is_linux.then(|| options.command.0.clone()),
        vcpus: 1,
        memory_mib: options.memory.unwrap_or(if is_linux { 128 } else { 32 }),
        disk_mib: if is_linux { 32 } else { 16 },
    }
}

fn kind(choice: GuestChoice, kvm: Option<&Finding>) -> GuestKind {
    match choice {
        GuestChoice::Auto if kvm.is_some_and(|it| it.code == Some(FindingCode::SmallGuestsOnly)) => {
            GuestKind::Small
        }
        GuestChoice::Small => GuestKind::Small,
        GuestChoice::Auto | GuestChoice::Linux => GuestKind::Linux,
    }
}

/// Creates what the VMs of the run need, and returns their specification.
pub async fn prepare(
    context: &Context,
    run: &str,
    guests: &Guests,
    (node, policy): (&str, &NodePolicy),
) -> Result<VmSpec, CliError> {
    let Context { client, project, .. } = context;
    let image = match &guests.image {
        Some(image) => linux_image(context, run, image).await?,
        None => {
            client.import_kernel(run, small_guest::kernel()).await?;
            client.import_image(project, run, small_guest::image(run)).await?.name
        }
    };
    // The first VM would otherwise create the project's network `default`, which does not show its owner.
    client
        .call(
            endpoint::CreateNetwork
                .at([project])
                .json(&CreateNetwork { name: run.into(), ..CreateNetwork::default() }),
        )
        .await?;
    let tolerations = policy.taints.iter().map(|taint| Toleration { key: taint.key.clone(), value: None });
    let is_small = guests.kind == GuestKind::Small;
    Ok(VmSpec {
        kernel: is_small.then(|| run.into()),
        // No template can be made of a small guest.
        cold: is_small,
        command: Some(WORKLOAD.map(String::from).into()),
        vcpus: guests.vcpus,
        memory_mib: guests.memory_mib,
        disk_mib: guests.disk_mib,
        storage: Some(blixard_api::storage::LOCAL.to_owned()),
        network: Some(run.into()),
        labels: [(LABEL.into(), run.into())].into(),
        placement: Placement {
            constraints: vec![Constraint { key: "node".into(), is: Condition::Equal(node.into()) }],
            tolerations: tolerations.collect(),
            ..Placement::default()
        },
        ..VmSpec::of_image(&image)
    })
}

/// The name under which the cluster has the image. A pulled image gets the name of the run, so that the
/// removal can tell it from those of users.
async fn linux_image(context: &Context, run: &str, image: &str) -> Result<String, CliError> {
    let Context { client, project, .. } = context;
    if unless(404, client.image(project, image, true).await)?.is_some() {
        return Ok(image.into());
    }
    let before = client.list_images(project).await?.items;
    let request = PullImage { reference: image.into(), always: false, platform: None, credentials: None };
    let pulled = pull::download_for(context, Audience::Private, request).await?;
    // The cluster may have had the image under another spelling of its name.
    if before.iter().any(|it| (&it.project, &it.name) == (&pulled.project, &pulled.name)) {
        return Ok(pulled.name);
    }
    let tagged = client.tag_image(project, &pulled.name, run).await;
    client.delete_image(project, &pulled.name).await?;
    Ok(tagged?.name)
}

#[cfg(test)]
mod tests {
    use blixard_doctor::{BAD, OK, finding};

    use super::*;

    #[test]
    fn small_guests_are_used_where_only_they_run_unless_the_user_chooses() {
        let linux = finding(KVM_CHECK, OK, "runs Linux guests", None);
        let small =
            Finding { code: Some(FindingCode::SmallGuestsOnly), ..finding(KVM_CHECK, BAD, "slow", None) };
        assert_eq!(kind(GuestChoice::Auto, Some(&linux)), GuestKind::Linux);
        assert_eq!(kind(GuestChoice::Auto, None), GuestKind::Linux);
        assert_eq!(kind(GuestChoice::Auto, Some(&small)), GuestKind::Small);
        assert_eq!(kind(GuestChoice::Linux, Some(&small)), GuestKind::Linux);
        assert_eq!(kind(GuestChoice::Small, Some(&linux)), GuestKind::Small);
    }
}
