//! Networks of projects. `vms/vm_network.rs` checks what VMs ask of them.

use std::net::{IpAddr, Ipv4Addr};

use blixard_api::attachments::Attachments;
use blixard_api::network::{
    Cidr, CreateNetwork, NetworkAccess, NetworkView, PREFIXES, UpdateNetwork, full_name, split_name,
};
use blixard_api::vm::VmSpec;
use blixard_api::{DEFAULT_PROJECT, Page, ProjectStr, check_name, docker_names, endpoint};
use blixard_netd_api::Subnet;
use blixard_policy::Action;
use http::StatusCode;

use super::authz::Grant;
use super::error::detail;
use super::options::{Freshness, Listing};
use super::vms::validate;
use super::{Api, Call, Context, Failure, Input, Operation, Replied, conditions, items};
use crate::state::network::{PORT_RANGES_MAX, overlap, show};
use crate::state::{
    Answer, Command, DEFAULT_NETWORK, Expected, Key, NO_NETWORK, NetworkCommand, NetworkRecord,
    NetworkRefusal, Refusal, Resource, State as ClusterState,
};
use crate::subnet;

/// Length of the IPv4 prefix of networks for which users choose none.
const PREFIX: u8 = 20;
/// How often another subnet is chosen, if another node takes the same one at that moment.
pub(super) const TRIES_MAX: usize = 8;

impl items::Item for NetworkView {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::NetworkRead, &self.project, &self.name, &Default::default())
    }
}

impl Operation for endpoint::ListNetworks {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<NetworkView>> {
        let next = |it: &Listing| {
            page(&cx.api.consensus.replica().state(), &cx.project, it.limit, it.after.as_deref())
        };
        items::list(cx, listing, Resource::Networks, next).await
    }
}

pub(super) fn page(
    state: &ClusterState,
    project: &ProjectStr,
    limit: usize,
    after: Option<&str>,
) -> Page<NetworkView> {
    let follows = |name: &str| after.is_none_or(|after| name > after);
    let networks = state.networks_of(project).filter(|network| follows(network.own_name()));
    let views = networks.map(|network| view(state, network));
    items::page(views, limit, state.revision(), |network| &network.name)
}

impl Operation for endpoint::GetNetwork {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<NetworkView> {
        items::read(cx, freshness, find).await
    }
}

fn find(state: &ClusterState, project: &ProjectStr, name: &str) -> items::Found<NetworkView> {
    let name = full_name(project, name);
    let network = state.network(&name).ok_or_else(|| no_network(&name))?;
    Ok((view(state, network), Some(state.version(&Resource::Network(name)))))
}

impl Operation for endpoint::CreateNetwork {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateNetwork>) -> Replied<NetworkView> {
        let api = &cx.api;
        let expected = cx.expected()?;
        let mut parsed = body.parse()?;
        let mut wanted = Wanted::Size(PREFIX);
        if let Some(CreateNetwork { name, subnet, ip_range, labels, annotations, .. }) = &parsed.value {
            validate::names(&cx.project, Some(name), &mut parsed.details);
            let of_labels = blixard_api::labels::problems(labels).into_iter().map(|it| ("labels", it));
            let of_annotations = blixard_api::annotations::problem(annotations).map(|it| ("annotations", it));
            let problems = of_labels.chain(of_annotations);
            parsed.details.extend(problems.map(|(field, (code, text))| detail(field, code, text)));
            if name == NO_NETWORK {
                let text = format!("{NO_NETWORK:?} stands for VMs without a network");
                parsed.details.push(detail("name", "bad_format", text));
            }
            let cidr = |text: &Option<String>| text.as_ref()?.parse::<Cidr>().ok();
            let fits = cidr(subnet).zip(cidr(ip_range)).is_some_and(|(subnet, range)| subnet.covers(range));
            if ip_range.is_some() && !fits {
                let text = "a part of `subnet` is needed, such as 10.64.8.0/21 of 10.64.0.0/20".to_owned();
                parsed.details.push(detail("ip_range", "bad_format", text));
            }
            match subnet.as_deref().map_or(Ok(Wanted::Size(PREFIX)), read_subnet) {
                Ok(read) => wanted = read,
                Err(problem) => parsed.details.push(detail("subnet", "bad_format", problem)),
            }
        }
        let network = parsed.complete()?;
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, kept)) = kept {
            return api.network_answer(StatusCode::CREATED, revision, kept);
        }
        // Hosts route these addresses to VMs, and all projects share the free ones.
        if !matches!(wanted, Wanted::Size(PREFIX..)) {
            cx.caller.need(Action::NetworkChooseAddresses)?;
        }
        let name = full_name(&cx.project, &network.name);
        let (revision, done) = api.new_network(key, expected, &name, wanted, &network).await?;
        api.network_answer(StatusCode::CREATED, revision, done)
    }
}

impl Operation for endpoint::UpdateNetwork {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<UpdateNetwork>) -> Replied<NetworkView> {
        let UpdateNetwork { ipv6_names, internal } = body.value()?;
        let key = cx.key(body.bytes())?;
        let name = full_name(&cx.project, &cx.name);
        let command = Command::Network(NetworkCommand::Update {
            name: name.clone(),
            ipv4_names_only: ipv6_names.map(|both| !both),
            internal,
        });
        cx.api.change_network(key, cx.guarded(Resource::Network(name), command)?).await
    }
}

impl Operation for endpoint::DeleteNetwork {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<NetworkView> {
        let key = cx.key(&[])?;
        let name = full_name(&cx.project, &cx.name);
        let command = Command::Network(NetworkCommand::Delete { name: name.clone() });
        cx.api.change_network(key, cx.guarded(Resource::Network(name), command)?).await
    }
}

impl Operation for endpoint::AllowNetwork {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<NetworkAccess>) -> Replied<NetworkView> {
        set_access(cx, body, true).await
    }
}

impl Operation for endpoint::DenyNetwork {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<NetworkAccess>) -> Replied<NetworkView> {
        set_access(cx, body, false).await
    }
}

async fn set_access(cx: &Context, body: Input<NetworkAccess>, allowed: bool) -> Replied<NetworkView> {
    let project = &cx.project;
    let NetworkAccess { from, ports } = body.value()?;
    if ports.len() > PORT_RANGES_MAX {
        let text = NetworkRefusal::TooManyRanges(PORT_RANGES_MAX).to_string();
        return Err(Failure::field("ports", "out_of_range", text));
    }
    let (other, from) = split_name(project, &from);
    if check_name(other, false).is_err() || docker_names::check(from).is_err() {
        return Err(Failure::field("from", "bad_format", "NAME or PROJECT/NAME is needed"));
    }
    // Access can be ended without rights in the other project.
    if allowed && !cx.caller.sees(other) {
        return Err(Failure::denied(format!("the token gives no rights in the project {other:?}")));
    }
    let key = cx.key(body.bytes())?;
    let (name, from) = (full_name(project, &cx.name), full_name(other, from));
    let command = Command::Network(if ports.is_empty() {
        NetworkCommand::Allow { name: name.clone(), from, allowed }
    } else {
        NetworkCommand::AllowPorts { name: name.clone(), from, ports, allowed }
    });
    cx.api.change_network(key, cx.guarded(Resource::Network(name), command)?).await
}

pub(super) fn no_network(name: &str) -> Failure {
    Failure::not_found(format!("there is no network {name:?}")).suggest("blixard network ls")
}

pub(super) fn view(state: &ClusterState, network: &NetworkRecord) -> NetworkView {
    let project = network.project();
    let named = |name: &String| match split_name(DEFAULT_PROJECT, name) {
        (own, name) if own == project => name.to_owned(),
        (other, name) => format!("{other}/{name}"),
    };
    NetworkView {
        name: network.own_name().to_owned(),
        project: project.to_owned(),
        subnets: network.subnets().map(show).collect(),
        grows: network.grows,
        gateways: network.subnets().map(|subnet| subnet.gateway).collect(),
        mtu: network.mtu,
        vms: u64::try_from(state.vms_in(&network.name)).unwrap_or(u64::MAX),
        allowed: network.allowed.iter().map(named).collect(),
        allowed_ports: network
            .allowed_ports
            .iter()
            .map(|(from, ports)| (named(from), ports.clone()))
            .collect(),
        ipv6_names: !network.ipv4_names_only,
        internal: !network.nat,
        ip_range: network.ip_range.map(|range| range.to_string()),
        labels: network.labels.clone(),
        annotations: network.annotations.clone(),
    }
}

/// The IPv4 subnet of a new network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// Any free one with this length of prefix.
    Size(u8),
    /// This one.
    Subnet(Subnet),
}

/// Reads `10.64.0.0/20`, `10.64.0.1/20` with the address of the gateway, or `/20`.
pub(super) fn read_subnet(text: &str) -> Result<Wanted, String> {
    let form = || format!("{text:?}: a subnet such as 10.64.0.0/20, or only a size such as /16, is needed");
    let (address, prefix) = text.split_once('/').ok_or_else(form)?;
    let prefix: u8 = prefix.parse().map_err(|_| form())?;
    if address.parse().is_ok_and(|address: IpAddr| address.is_ipv6()) {
        return Err("the IPv4 subnet can be chosen; the IPv6 one is random".into());
    }
    if !PREFIXES.contains(&prefix) {
        return Err(format!("/{prefix}: {} to {} bits are allowed", PREFIXES.start(), PREFIXES.end()));
    }
    if address.is_empty() {
        return Ok(Wanted::Size(prefix));
    }
    let address: Ipv4Addr = address.parse().map_err(|_| form())?;
    let hosts = u32::MAX.checked_shr(prefix.into()).unwrap_or(0);
    // The first address is that of the network itself.
    let gateway = if address.to_bits() & hosts == 0 { address.to_bits() | 1 } else { address.to_bits() };
    Ok(Wanted::Subnet(Subnet { gateway: Ipv4Addr::from_bits(gateway).into(), prefix }))
}

impl Api {
    pub(super) fn network_answer(
        &self,
        status: StatusCode,
        revision: u64,
        done: Answer,
    ) -> Replied<NetworkView> {
        let Answer::Network(network) = done else {
            return Err(Failure::internal("the state returned something other than a network"));
        };
        let (state, resource) = (self.consensus.replica().state(), Resource::Network(network.name.clone()));
        Ok(conditions::change_answer(&state, &resource, status, revision, view(&state, &network)))
    }

    async fn change_network(&self, key: Option<Key>, command: Command) -> Replied<NetworkView> {
        match self.propose_raw(key, command).await? {
            (_, Err(Refusal::NoNetwork(name))) => Err(no_network(&name)),
            (revision, outcome) => self.network_answer(StatusCode::OK, revision, outcome?),
        }
    }

    /// Creates the network `default` of a project, if a VM with this spec needs it.
    ///
    /// # Errors
    /// See [`Self::propose`]; 507 if all subnets are taken.
    pub(super) async fn ensure_network(
        &self,
        project: &ProjectStr,
        spec: &VmSpec,
        attachments: &Attachments,
    ) -> Result<(), Failure> {
        if attachments.nics(spec).iter().all(|nic| nic.network != DEFAULT_NETWORK) {
            return Ok(());
        }
        let name = full_name(project, DEFAULT_NETWORK);
        let is_missing = || self.consensus.replica().state().network(&name).is_none();
        if !is_missing() {
            return Ok(());
        }
        self.catch_up().await?;
        if !is_missing() {
            return Ok(());
        }
        match self.new_network(None, None, &name, Wanted::Size(PREFIX), &CreateNetwork::default()).await {
            // Another request has just created it.
            Err(_) if !is_missing() => Ok(()),
            done => done.map(drop),
        }
    }

    /// Creates a network with a subnet that no host uses for something else.
    async fn new_network(
        &self,
        key: Option<Key>,
        expected: Option<Expected>,
        name: &str,
        wanted: Wanted,
        settings: &CreateNetwork,
    ) -> Result<(u64, Answer), Failure> {
        let used = self.subnets_of_hosts().await;
        let ipv4_names_only = !settings.ipv6_names.unwrap_or(false);
        let mut tries = 0;
        loop {
            tries += 1;
            let v4 = match wanted {
                Wanted::Size(prefix) => self.free_subnet(&used, prefix).ok_or_else(|| no_subnet(prefix))?,
                Wanted::Subnet(subnet) => {
                    refuse_used(subnet, &used)?;
                    subnet
                }
            };
            let command = NetworkCommand::Create {
                name: name.to_owned(),
                v4,
                v6: subnet::random_v6(),
                grows: matches!(wanted, Wanted::Size(_)),
                internal: settings.internal,
                ip_range: settings.ip_range.as_ref().and_then(|range| range.parse().ok()),
                ipv4_names_only,
                labels: settings.labels.clone(),
                annotations: settings.annotations.clone(),
            };
            let list = Resource::Networks(split_name(DEFAULT_PROJECT, name).0.to_owned());
            let command = conditions::only_if(expected, list, Command::Network(command));
            match self.propose_raw(key.clone(), command).await? {
                // Another node has chosen the same subnet. This one knows that by now.
                (_, Err(Refusal::Network(NetworkRefusal::Overlap { .. })))
                    if matches!(wanted, Wanted::Size(_)) && tries < TRIES_MAX => {}
                (revision, outcome) => return Ok((revision, outcome?)),
            }
        }
    }
}

pub(super) fn no_subnet(prefix: u8) -> Failure {
    Failure::no_capacity(format!("no subnet with a prefix of {prefix} bits is free"))
        .suggest("remove networks, or name a subnet: blixard network create --subnet 10.20.0.0/20 NAME")
}

/// Refuses a subnet in which hosts have addresses or reach others. A network inside a wider route, such as
/// that of a VPN, is possible: the host prefers the longer prefix.
fn refuse_used(wanted: Subnet, used: &[Subnet]) -> Result<(), Failure> {
    match used.iter().find(|used| used.prefix >= wanted.prefix && overlap(**used, wanted)) {
        None => Ok(()),
        Some(used) => {
            let (wanted, used) = (show(wanted), show(*used));
            let text = format!("a host has the address or route {used}, which lies in {wanted}");
            Err(Failure::conflict(text)
                .suggest("name another subnet, or none: the cluster chooses a free one"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subnet_is_read_with_or_without_its_gateway_or_as_a_size() {
        let read = |text: &str| match read_subnet(text) {
            Ok(Wanted::Subnet(subnet)) => subnet.to_string(),
            Ok(Wanted::Size(prefix)) => format!("any /{prefix}"),
            Err(problem) => problem,
        };
        assert_eq!(read("10.64.0.0/20"), "10.64.0.1/20");
        assert_eq!(read("10.64.15.254/20"), "10.64.15.254/20");
        assert_eq!(read("/16"), "any /16");
        for (wrong, reason) in [
            ("10.64.0.0", "such as 10.64.0.0/20"),
            ("10.64.0/20", "such as 10.64.0.0/20"),
            ("20", "or only a size such as /16"),
            ("/", "or only a size"),
            ("10.0.0.0/31", "8 to 30 bits"),
            ("/7", "8 to 30 bits"),
            ("fd00::/64", "the IPv6 one is random"),
        ] {
            assert!(read(wrong).contains(reason), "{wrong}: {}", read(wrong));
        }
    }

    #[test]
    fn a_subnet_may_lie_in_a_wider_route_but_not_contain_addresses_of_hosts() {
        let subnet = |text: &str| match read_subnet(text) {
            Ok(Wanted::Subnet(subnet)) => subnet,
            other => panic!("{other:?}"),
        };
        let used = [subnet("10.0.0.0/8"), subnet("192.168.1.0/24")];
        assert!(refuse_used(subnet("10.5.0.0/16"), &used).is_ok());
        for wrong in ["192.168.0.0/16", "192.168.1.0/24", "10.0.0.0/8"] {
            assert!(refuse_used(subnet(wrong), &used).is_err(), "{wrong}");
        }
    }
}
