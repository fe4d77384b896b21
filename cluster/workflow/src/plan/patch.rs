//! The configuration that a service gives to new VMs, and the merge patch for those that exist.

use std::collections::BTreeSet;

use blixard_api::VmId;
use blixard_api::application::{APP_LABEL, COMPOSE_LABEL};
use blixard_api::application_spec::{
    ApplicationSpec, DATA, DATA_APART, DiskData, FILES, SERVICE, ServiceSpec,
};
use blixard_api::attachments::{Attachments, Port};
use blixard_api::image::ImageConfig;
use blixard_api::placement::{OnNodeLoss, Placement, loses_nothing};
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::Order;
use blixard_api::storage;
use blixard_api::update::{self, merge};
use blixard_api::vm::{CreateVm, VmSpec, VmView};
use serde::Serialize;
use serde_json::{Value, json};

use super::balancers::split_ports;
use super::disks::{data_label, image_data};
use super::present::{Images, short};
use super::{anonymous, root};
use crate::exit::runs;
use crate::upgrade::{SYSCTL, has_sysctls_as_parameters};

/// The fields that return to their defaults when a file leaves them out. Any other field changes only if the
/// file sets it, so what `blixard update` has set stays.
const FILE_FIELDS: &[&str] = &[
    "spec.image",
    "spec.kernel",
    "spec.vcpus",
    "spec.memory_mib",
    "spec.disk_mib",
    "spec.default_sizes",
    "spec.entrypoint",
    "spec.command",
    "spec.env",
    "spec.cwd",
    "spec.user",
    "spec.process",
    "spec.network",
    "spec.labels",
    "spec.restart",
    "spec.health",
    "spec.stdio",
    "spec.stop_grace_ms",
    "attachments.ports",
    "attachments.mounts",
    "attachments.shares",
    "attachments.copies",
    "attachments.anonymous",
    "attachments.anonymous_options",
    "attachments.tmpfs",
    "attachments.docker_sockets",
    "attachments.shm_bytes",
    "attachments.read_only_root",
    "attachments.hostname",
    "attachments.aliases",
    "attachments.mac",
    "attachments.more_nics",
    "attachments.links",
    "attachments.domainname",
    "attachments.dns_search",
    "attachments.dns_options",
    "attachments.dns",
    "attachments.hosts",
    "attachments.more_hosts",
    "attachments.limits",
    "attachments.idle_suspend_ms",
    "attachments.outbound",
    "attachments.isolated",
    "attachments.secrets",
];

/// A service as the model for its VMs.
#[derive(Clone, Copy)]
pub struct Template<'a> {
    /// Its application.
    pub wanted: &'a ApplicationSpec,
    /// The service.
    pub service: &'a ServiceSpec,
    /// The rollout goes back to an earlier state, so newer settings of an image are no reason for a change.
    pub is_rollback: bool,
}

impl<'a> Template<'a> {
    /// A service of an order.
    pub fn of(order: &'a Order, service: &'a ServiceSpec) -> Self {
        Self { wanted: &order.application, service, is_rollback: order.goal == Goal::Rollback }
    }

    /// The request for a new VM, without the constraint that places it beside others.
    pub fn request(&self, id: VmId, name: &str, images: &Images) -> CreateVm {
        let mut spec = self.spec();
        self.settle_health(&mut spec, images);
        spec.awaits_files = self.service.copies_in_place();
        if self.service.fresh_root && images.config(&spec.image).is_some() {
            spec.labels.insert(DATA_APART.into(), "true".into());
        }
        spec.labels.extend(data_label(self.wanted, self.data(images), None));
        let chose_node_loss = self.service.on_node_loss.is_some();
        let attachments = self.attachments(name, images.config(&spec.image));
        CreateVm { id, name: Some(name.to_owned()), spec, attachments, chose_node_loss }
    }

    /// Docker ignores the times of a health check if neither file nor image has a command for it.
    fn settle_health(&self, spec: &mut VmSpec, images: &Images) {
        let Some(image) = images.config(&spec.image).filter(|_| self.wanted.together) else { return };
        let command = image.health.as_ref().and_then(|health| health.command.as_ref());
        spec.health.take_if(|own| own.kinds() == 0 && command.is_none_or(Vec::is_empty));
    }

    /// The attachments of a new VM with this name and image.
    fn attachments(&self, vm: &str, image: Option<&ImageConfig>) -> Attachments {
        let mut all = self.service.attachments.clone();
        (_, all.ports) = split_ports(self.service);
        if self.service.fresh_root {
            all.mounts.extend(anonymous::mounts(vm, &self.service.attachments, image));
            all.anonymous.clear();
            for mount in &mut all.mounts {
                if let Some(options) = all.anonymous_options.remove(&mount.path) {
                    (mount.read_only, mount.no_copy) = (options.read_only, options.no_copy);
                }
            }
        }
        all
    }

    /// The data that file and image put on the disk of a VM. The image may be gone when the VM is removed.
    fn data(&self, images: &Images) -> Option<DiskData> {
        let ServiceSpec { spec, attachments, data_on_disk, .. } = self.service;
        let image = images.config(&spec.image).filter(|_| !self.service.fresh_root);
        image_data(image, attachments).max(*data_on_disk)
    }

    pub(crate) fn spec(&self) -> VmSpec {
        let mut spec = self.service.spec.clone();
        spec.labels.insert(APP_LABEL.into(), self.wanted.name.clone());
        spec.labels.insert(SERVICE.into(), self.service.name.clone());
        if let Some(seconds) = self.service.stop_grace_seconds {
            spec.stop_grace_ms = Some(u64::from(seconds) * 1000);
        }
        spec.placement.on_node_loss = self.service.on_node_loss.unwrap_or(spec.placement.on_node_loss);
        spec
    }

    /// The merge patch that gives a VM its wanted configuration. Empty if it has that.
    pub fn patch(&self, view: &VmView, images: &Images) -> Value {
        let mut spec = self.spec();
        self.settle_health(&mut spec, images);
        let newest = images.named(&spec.image).map(|image| &image.digest);
        let mut moved = false;
        let is_same = short(&spec.image) == short(&view.spec.image) || spec.image == view.image_digest;
        // A digest covers only the files of an image.
        let is_alike = newest == Some(&view.image_digest)
            && !view.image_differs
            && images.config(&spec.image) == images.of_vm(view);
        if is_same || is_alike {
            spec.image.clone_from(&view.spec.image);
            let has_new_settings = view.image_differs && !self.is_rollback;
            moved = newest.is_some_and(|digest| *digest != view.image_digest || has_new_settings);
        }
        let has = view.attachments.with_secrets(&view.secrets);
        let is_unchanged = super::upgrade::is_unchanged(self.service, view, images);
        let is_renewable = !is_unchanged && root::is_renewable(self.wanted, self.service, view, images);
        let attachments = if is_renewable {
            self.attachments(&view.name, images.config(&self.service.spec.image).or(images.of_vm(view)))
        } else {
            Attachments {
                ports: split_ports(self.service).1,
                ..root::in_place(&self.service.attachments, &has)
            }
        };
        let mut attachments = settled(&attachments, &has);
        super::networks::settle(self.wanted, &mut spec, &mut attachments, view);

        spec.labels.retain(|label, _| label != FILES && label != DATA);
        // The VM has the files that it was created with.
        for label in [FILES, DATA_APART] {
            spec.labels.extend(view.spec.labels.get(label).map(|value| (label.to_owned(), value.clone())));
        }
        let config = images.with_files_of(view).filter(|_| !is_renewable).map(|it| &it.config);
        let data = self.data(images).max(image_data(config, &has));
        spec.labels.extend(data_label(self.wanted, data, Some(view)));
        // This label is no reason to change a VM that the application has already.
        if view.spec.labels.get(APP_LABEL) == Some(&self.wanted.name) {
            spec.labels.remove(COMPOSE_LABEL);
            spec.labels.extend(
                view.spec.labels.get(COMPOSE_LABEL).map(|name| (COMPOSE_LABEL.to_owned(), name.clone())),
            );
        }
        // A VM may have no record of removed variables. That is no change if the image lacks them.
        if let Some(image) = images.of_vm(view).filter(|_| is_unchanged) {
            spec.process.unset_env.retain(|name| image.env.contains_key(name));
        }
        if has_sysctls_as_parameters(&view.spec, &spec) {
            spec.process.sysctls.clear();
            spec.cmdline.clone_from(&view.spec.cmdline);
        } else {
            spec.cmdline = self.cmdline(&view.spec.cmdline);
        }
        spec.placement = self.placement(view, &attachments);
        if spec.standby_ms.is_some_and(|ms| ms > 0) {
            super::links::unpin(self.service, &mut spec.placement.constraints);
        }
        // Only the file declares its VMs disposable, so deleting that line protects their disks.
        let are_stored = view.volumes_on_storages || has.mounts.is_empty();
        if self.service.on_node_loss.is_none()
            && !loses_nothing(&view.spec, &has, images.of_vm(view), are_stored)
        {
            spec.placement.on_node_loss = OnNodeLoss::Wait;
        }
        if spec.storage.is_none() || storage::named(spec.storage.as_deref()) == view.spec.storage.as_deref() {
            spec.storage.clone_from(&view.spec.storage);
        }
        // The disk may have grown by itself, or with `blixard update`.
        spec.disk_mib = spec.disk_mib.max(view.spec.disk_mib);

        let mut changed = changes("spec", &view.spec, &spec);
        // A placement with only defaults is left out of JSON, but the node must see what the file chooses.
        if let Some(placement) = changed.get_mut("placement") {
            *placement = difference(&view.spec.placement, &spec.placement);
        }
        // A VM may have no record of the defaults or of the time to shut down. That is no change.
        if view.spec.default_sizes.is_empty()
            && let Value::Object(fields) = &mut changed
            && fields.keys().all(|field| field == "default_sizes" || field == "stop_grace_ms")
        {
            fields.remove("default_sizes");
        }
        if moved {
            // The name is looked up again.
            merge(&mut changed, json!({ "image": spec.image }));
        }
        let parts = [("spec", changed), ("attachments", changes("attachments", &has, &attachments))];
        let parts = parts.into_iter().filter(|(_, part)| *part != json!({}));
        let mut patch = Value::Object(parts.map(|(name, part)| (name.to_owned(), part)).collect());
        if is_unchanged && root::changes_program(&patch) {
            // With the name of its kernel it gets the newest import, as a VM that is replaced does.
            let fields = patch.as_object_mut().map(|parts| parts.entry("spec").or_insert_with(|| json!({})));
            if let Some(Value::Object(fields)) = fields {
                fields.insert("kernel".into(), json!(spec.kernel));
            }
        }
        patch
    }

    /// The kernel parameters of the service, and those of the VM that its file cannot express.
    pub(super) fn cmdline(&self, has: &str) -> String {
        let wanted: Vec<&str> = self.service.spec.cmdline.split_whitespace().collect();
        let is_own = |word: &&str| {
            let key = word.split('=').next();
            (self.wanted.together && word.starts_with(SYSCTL))
                || wanted.iter().any(|own| own.split('=').next() == key)
        };
        let (own, others): (Vec<&str>, Vec<&str>) = has.split_whitespace().partition(is_own);
        if BTreeSet::from_iter(&own) == BTreeSet::from_iter(&wanted) {
            has.to_owned()
        } else {
            [wanted, others].concat().join(" ")
        }
    }

    /// The placement of the VM with what the service sets. It may have a constraint for the node of others.
    pub(super) fn placement(&self, view: &VmView, attachments: &Attachments) -> Placement {
        let has = &view.spec.placement;
        let mut all = json!(has);
        merge(&mut all, difference(&Placement::default(), &self.service.spec.placement));
        let mut placement: Placement = serde_json::from_value(all).unwrap_or_else(|_| has.clone());
        placement.on_node_loss = if view.must_wait_with(attachments) {
            OnNodeLoss::Wait
        } else {
            self.service.on_node_loss.unwrap_or(placement.on_node_loss)
        };
        placement
    }
}

/// The difference without the removals of fields that files cannot express.
fn changes<T: Serialize>(part: &str, from: &T, to: &T) -> Value {
    let mut patch = difference(from, to);
    if let Some(fields) = patch.as_object_mut() {
        fields.retain(|field, value| {
            // These two already contain what the VM keeps.
            let is_merged = matches!(field.as_str(), "cmdline" | "placement");
            !value.is_null() || is_merged || FILE_FIELDS.contains(&format!("{part}.{field}").as_str())
        });
    }
    patch
}

/// Whether a VM runs something else than its specification says.
pub fn is_behind(view: &VmView) -> bool {
    runs(view) && (view.rescue || view.next_start.iter().any(|field| FILE_FIELDS.contains(&field.as_str())))
}

/// Whether a patch changes only the time to shut down.
pub fn is_only_grace(patch: &Value) -> bool {
    patch
        .pointer("/spec/stop_grace_ms")
        .is_some_and(|time| *patch == json!({ "spec": { "stop_grace_ms": time } }))
}

/// Whether a patch changes what a VM can only get while it does not run.
pub fn must_stop(patch: &Value) -> bool {
    let nics = ["/spec/network", "/attachments/address", "/attachments/mac", "/attachments/more_nics"];
    nics.iter().any(|field| patch.pointer(field).is_some()) || patch.pointer("/attachments/mounts").is_some()
}

/// The wanted attachments with what the cluster has chosen for the VM.
fn settled(wanted: &Attachments, has: &Attachments) -> Attachments {
    let mut wanted = wanted.clone();
    let mut free: Vec<_> = has.ports.iter().collect();
    for port in wanted.ports.iter_mut().filter(|port| port.host == 0 || port.choice > 0) {
        if let Some(at) = free.iter().position(|known| known.fulfils(port)) {
            let known = free.remove(at);
            *port = Port { scope: port.scope.or(known.scope), ..known.clone() };
        }
    }
    wanted.keep_scopes(&has.ports);
    for mount in &mut wanted.mounts {
        let same =
            has.mounts.iter().find(|known| (&known.volume, &known.path) == (&mount.volume, &mount.path));
        // Size and storage only matter when the volume is created.
        if let Some(known) = same {
            (mount.size_mib, mount.storage) = (known.size_mib, known.storage.clone());
        }
        // A client without the folder has nothing to add to its volume.
        mount.digest = mount.digest.take().or_else(|| same?.digest.clone());
    }
    wanted
}

fn difference<T: Serialize>(from: &T, to: &T) -> Value {
    update::difference(&json!(from), &json!(to))
}
