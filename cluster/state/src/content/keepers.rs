//! Which nodes keep the content of an image, even if no VM there uses it.
//!
//! Every node derives the same choice from the numbers of the members, so nothing about it is recorded. When
//! a node joins or leaves, only the images that it keeps move (rendezvous hashing).

use std::collections::{BTreeMap, BTreeSet};

use blixard_agent_api::{BlobRef, Digest};

use crate::{Command, NodeId, State};

/// Number of nodes that keep an image.
pub const KEEPERS: usize = 3;

/// Content that the cluster needs, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needed {
    /// This node keeps it.
    pub here: BTreeSet<Digest>,
    /// Other nodes keep it.
    pub elsewhere: BTreeSet<Digest>,
}

/// The nodes with the lowest ranks keep the content. Uses the finalizer of SplitMix64, and the digest as its
/// random part.
fn rank(digest: Digest, node: NodeId) -> (u64, NodeId) {
    let seed = digest.as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let mut mixed = seed ^ node.0.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    (mixed ^ (mixed >> 31), node)
}

impl State {
    /// Whether all nodes keep all images.
    pub fn all_keep_images(&self) -> bool {
        self.nodes.len() <= KEEPERS
    }

    /// Whether this node keeps the image with this content.
    pub fn keeps(&self, node: NodeId, digest: Digest) -> bool {
        if self.all_keep_images() {
            return true;
        }
        let own = rank(digest, node);
        self.nodes.keys().filter(|other| rank(digest, **other) < own).take(KEEPERS).count() < KEEPERS
    }

    /// The nodes that keep the image with this content.
    pub fn keepers(&self, digest: Digest) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        if !self.all_keep_images() {
            nodes.sort_by_cached_key(|node| rank(digest, *node));
            nodes.truncate(KEEPERS);
        }
        nodes
    }

    /// All content that some image, kernel or VM needs.
    pub fn needed_on(&self, node: NodeId) -> Needed {
        let (here, elsewhere) = self.content(node);
        let digests = |blobs: BTreeSet<BlobRef>| blobs.into_iter().map(|blob| blob.digest).collect();
        Needed { here: digests(here), elsewhere: digests(elsewhere) }
    }

    /// The content that a node's plan names for later VMs: the images that it keeps, and all kernels.
    pub fn planned_on(&self, node: NodeId) -> BTreeSet<BlobRef> {
        let images = self.images.values().flat_map(|image| image.blobs());
        let mut planned: BTreeSet<BlobRef> = images.filter(|blob| self.keeps(node, blob.digest)).collect();
        planned.extend(self.kernels.values().flat_map(|kernel| kernel.blobs()));
        planned
    }

    /// The content that this node keeps, whether it has it already or not.
    pub fn kept_on(&self, node: NodeId) -> BTreeSet<BlobRef> {
        self.content(node).0
    }

    /// The content that this node keeps, and the images that only others keep. All nodes keep kernels.
    fn content(&self, node: NodeId) -> (BTreeSet<BlobRef>, BTreeSet<BlobRef>) {
        let (mut here, elsewhere): (BTreeSet<BlobRef>, _) =
            self.image_content().into_iter().partition(|blob| self.keeps(node, blob.digest));
        here.extend(self.kernel_content());
        (here, elsewhere)
    }

    /// The content of images that has a name or is needed.
    fn image_content(&self) -> BTreeSet<BlobRef> {
        self.images.values().flat_map(|image| image.blobs()).chain(self.needed_image_content()).collect()
    }

    /// The content of kernels that a name or a VM refers to.
    fn kernel_content(&self) -> BTreeSet<BlobRef> {
        let pins = self.vms.values().flat_map(|vm| vm.all_pins());
        let pinned = pins.flat_map(|pins| [pins.kernel, pins.initramfs].into_iter().chain(pins.module_image));
        self.kernels.values().flat_map(|kernel| kernel.blobs()).chain(pinned).collect()
    }

    /// All content of images and kernels, with a name for messages.
    pub fn content_names(&self) -> BTreeMap<BlobRef, String> {
        let named = |blob: BlobRef, kind: &str, name: &str| (blob, format!("the {kind} {name}"));
        let mut all = BTreeMap::new();
        for (kind, content) in [("image", self.image_content()), ("kernel", self.kernel_content())] {
            all.extend(content.into_iter().map(|blob| named(blob, kind, &blob.digest.to_string())));
        }
        for image in self.images.values() {
            all.extend(image.blobs().map(|blob| named(blob, "image", &image.name)));
        }
        for kernel in self.kernels.values() {
            all.extend(kernel.blobs().map(|blob| named(blob, "kernel", &kernel.name)));
        }
        all
    }

    /// The size of all distinct content of images and kernels.
    pub fn content_bytes(&self) -> u64 {
        let (images, kernels) = (self.image_content(), self.kernel_content());
        images.union(&kernels).map(|blob| blob.size_bytes).fold(0, u64::saturating_add)
    }

    /// What [`Self::content_bytes`] would be after a command that stores an image or a kernel.
    pub fn content_bytes_after(&self, put: &Command) -> u64 {
        // What a replacement frees depends on other names, VMs and jobs, so a copy applies it.
        let mut after = self.clone();
        match put {
            Command::PutImage(image) => drop(after.put_image(image.as_ref().clone())),
            Command::PutKernel(kernel) => drop(after.put_kernel(kernel.as_ref().clone())),
            _ => {}
        }
        after.content_bytes()
    }

    /// Gives new generations to the plans that name the image with this content.
    pub(crate) fn touch_keepers(&mut self, digest: Digest) {
        for node in self.keepers(digest) {
            self.touch_plan(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::plan_for;
    use crate::testing::{Cluster, blob, create, image};
    use crate::{Command, ImageRecord, MemberCommand};

    fn digests() -> impl Iterator<Item = Digest> {
        (0..1000u32).map(|number| {
            let mut bytes = [0; 32];
            // Digests are random in all of their bits.
            let random = u64::from(number).wrapping_add(1).wrapping_mul(0xD129_0F2C_6B5B_7A4D);
            bytes[..8].copy_from_slice(&random.to_le_bytes());
            Digest::from_bytes(bytes)
        })
    }

    #[test]
    fn each_image_has_three_evenly_chosen_keepers_and_a_removal_moves_no_others() {
        let mut cluster = Cluster::with_nodes(16, 10);
        let before: BTreeMap<Digest, Vec<NodeId>> =
            digests().map(|digest| (digest, cluster.state.keepers(digest))).collect();
        for node in (1..=10).map(NodeId) {
            let kept = before.values().filter(|keepers| keepers.contains(&node)).count();
            assert!((200..400).contains(&kept), "node {node} keeps {kept} of 1000");
        }
        for (digest, keepers) in &before {
            let told: Vec<NodeId> =
                (1..=10).map(NodeId).filter(|node| cluster.state.keeps(*node, *digest)).collect();
            assert_eq!(told.len(), KEEPERS);
            assert!(keepers.iter().all(|node| told.contains(node)), "{keepers:?} {told:?}");
        }
        cluster.run(Command::Member(Box::new(MemberCommand::Remove { node: NodeId(7) }))).unwrap();
        for (digest, keepers) in &before {
            let now = cluster.state.keepers(*digest);
            let stayed = keepers.iter().filter(|node| now.contains(node)).count();
            assert_eq!(stayed, KEEPERS - usize::from(keepers.contains(&NodeId(7))));
        }
    }

    #[test]
    fn plans_name_only_kept_images_and_a_new_image_changes_only_the_plans_of_its_keepers() {
        let mut cluster = Cluster::with_nodes(16, 10);
        let plans = |state: &State| -> BTreeMap<NodeId, _> {
            (1..=10).map(NodeId).map(|node| (node, plan_for(state, node).unwrap())).collect()
        };
        let before = plans(&cluster.state);
        cluster.run(Command::PutImage(Box::new(ImageRecord { blob: blob(99), ..image("new") }))).unwrap();
        let keepers = cluster.state.keepers(blob(99).digest);
        for (node, plan) in plans(&cluster.state) {
            let keeps = keepers.contains(&node);
            assert_eq!(plan.blobs.contains(&blob(99)), keeps, "node {node}");
            assert_eq!(plan.generation != before[&node].generation, keeps, "node {node}");
        }
    }

    #[test]
    fn the_image_of_a_vm_is_still_needed_after_its_name_refers_to_another_one() {
        let mut cluster = Cluster::with_nodes(16, 10);
        cluster.vm(create(1, "a"));
        cluster.run(Command::PutImage(Box::new(ImageRecord { blob: blob(99), ..image("img") }))).unwrap();
        for digest in [blob(1).digest, blob(99).digest] {
            let here =
                (1..=10).filter(|node| cluster.state.needed_on(NodeId(*node)).here.contains(&digest)).count();
            let there =
                (1..=10).filter(|node| cluster.state.needed_on(NodeId(*node)).elsewhere.contains(&digest));
            assert_eq!((here, there.count()), (3, 7));
        }
    }
}
