//! Applies commands about images and kernels.

use std::sync::Arc;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::image::COMMON;
use blixard_api::{DEFAULT_PROJECT, ProjectStr};

use super::image::split_image_key;
use crate::table::{Record, owns};
use crate::{Answer, DEFAULT_KERNEL, ImageRecord, KernelRecord, Outcome, Refusal, Resource, State};

owns!(ImageRecord, KernelRecord);

impl State {
    pub(crate) fn put_image(&mut self, mut image: ImageRecord) -> Outcome {
        if image.ext4.is_none() {
            image.ext4 = self.images.values().find(|o| o.blob == image.blob).and_then(|other| other.ext4);
        }
        let old = self.images.get(&image.key()).cloned();
        let kept = old.as_ref().filter(|old| old.blob != image.blob).and_then(|old| self.kept_replaced(old));
        self.check_image_quota(&image, kept.as_ref())?;
        let image = self.images.put(image);
        if let Some(kept) = kept {
            self.images.put(kept);
        }
        for blob in old.iter().flat_map(|old| old.blobs()).chain(image.blobs()) {
            self.touch_keepers(blob.digest);
        }
        if let Some(old) = old {
            self.delete_kernels_of(&old);
        }
        if image.project == COMMON {
            self.uncover(&image.name);
        }
        Ok(Answer::Image(image))
    }

    /// Takes the name of a new common image from the default project. Scripts that select no project
    /// expect an import to replace their earlier build. That build stays under its digest.
    fn uncover(&mut self, name: &str) {
        let own = self.own_image_called(DEFAULT_PROJECT, name).filter(|_| name.parse::<Digest>().is_err());
        let Some(own) = own.cloned() else { return };
        self.images.remove(&own.key());
        self.forget_version(Resource::Image(own.key()));
        if !self.has_other_name(&own) {
            self.images.put(ImageRecord { name: own.blob.digest.to_string(), ..own.as_ref().clone() });
        }
    }

    /// An image that loses its last name stays under its digest while its content is needed. `image prune`
    /// removes it later.
    fn kept_replaced(&self, old: &ImageRecord) -> Option<ImageRecord> {
        (!self.has_other_name(old) && self.needs_content_of(old))
            .then(|| ImageRecord { name: old.blob.digest.to_string(), ..old.clone() })
    }

    /// Whether its owner has the content of an image under a further name.
    pub(crate) fn has_other_name(&self, image: &ImageRecord) -> bool {
        self.images_of(&image.project).any(|other| other.blob == image.blob && other.name != image.name)
    }

    /// Adds the same files as ext4 to all images with this content.
    pub(crate) fn convert_image(&mut self, digest: Digest, ext4: BlobRef) -> Answer {
        for image in self.images.edit_where(|image| image.blob.digest == digest) {
            image.ext4 = Some(ext4);
        }
        self.touch_keepers(ext4.digest);
        Answer::Done
    }

    pub(crate) fn tag_image(&mut self, image: &str, name: &str) -> Outcome {
        let found = self.image_to_change(image)?;
        let tagged = ImageRecord { name: name.to_owned(), ..found.as_ref().clone() };
        self.put_image(tagged)
    }

    fn image_to_change(&self, key: &str) -> Result<Arc<ImageRecord>, Refusal> {
        self.image_at(key).cloned().ok_or_else(|| Refusal::NoImage(split_image_key(key).1.to_owned()))
    }

    pub(crate) fn delete_image(&mut self, name: &str) -> Outcome {
        let image = self.image_to_change(name)?;
        self.check_image_unneeded(&image, !self.has_other_name(&image))?;
        if image.name != image.blob.digest.to_string()
            && let Some(kept) = self.kept_replaced(&image)
        {
            self.images.put(kept);
        }
        self.images.remove(&image.key());
        image.blobs().for_each(|blob| self.touch_keepers(blob.digest));
        self.delete_kernels_of(&image);
        Ok(Answer::Image(image))
    }

    /// The kernel with which a VM of this image starts. `named` is the one that it asks for.
    pub fn kernel_for<'a>(&'a self, project: &ProjectStr, image: &str, named: Option<&'a str>) -> &'a str {
        named.unwrap_or_else(|| {
            let own = self.image_in(project, image).and_then(|image| self.kernel_of(image.blob.digest));
            own.map_or(DEFAULT_KERNEL, |kernel| &kernel.name)
        })
    }

    /// The kernel that was found in this image; the newest one if the image had several names.
    pub fn kernel_of(&self, image: Digest) -> Option<&Arc<KernelRecord>> {
        let own = self.kernels.values().filter(|kernel| kernel.image == Some(image));
        own.max_by_key(|kernel| kernel.created_at_ms)
    }

    /// Removes the kernels that were found in an image without a name, except those that are in use.
    fn delete_kernels_of(&mut self, image: &ImageRecord) {
        if self.images.values().any(|other| other.blob == image.blob) {
            return;
        }
        let own = self.kernels.values().filter(|kernel| kernel.image == Some(image.blob.digest));
        let names: Vec<String> = own.map(|kernel| kernel.name.clone()).collect();
        for name in names {
            // A refusal means that it is in use.
            self.delete_kernel(&name).ok();
        }
    }

    pub(crate) fn put_kernel(&mut self, kernel: KernelRecord) -> Answer {
        let kernel = self.kernels.put(kernel);
        self.touch_all_plans();
        Answer::Kernel(kernel)
    }

    pub(crate) fn delete_kernel(&mut self, name: &str) -> Outcome {
        let kernel = self.kernels.get(name).cloned().ok_or_else(|| Refusal::NoKernel(name.to_owned()))?;
        self.check_kernel_unneeded(&kernel)?;
        self.kernels.remove(name);
        self.forget_version(Resource::Kernel(name.to_owned()));
        self.touch_all_plans();
        Ok(Answer::Kernel(kernel))
    }

    /// Stores an image that a host has already, whatever the quota allows.
    pub(crate) fn adopt_image_record(&mut self, image: ImageRecord) {
        self.images.put(image);
    }
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::BlobRef;

    use crate::testing::{Cluster, blob, create, image, kernel};
    use crate::{Command, ImageRecord, KernelRecord, NodeId, Refusal};

    fn delete(name: &str) -> Command {
        Command::DeleteImage { name: name.into() }
    }

    #[test]
    fn the_last_name_of_an_image_in_use_cannot_be_removed() {
        let mut cluster = Cluster::new(16);
        let tag = |image: &str| Command::TagImage { image: image.into(), name: "other".into() };
        assert_eq!(cluster.run(tag("none")), Err(Refusal::NoImage("none".into())));
        cluster.run(tag("img")).unwrap();
        cluster.vm(create(1, "a"));
        cluster.run(delete("img")).unwrap();
        assert!(matches!(cluster.run(delete("other")), Err(Refusal::InUse { .. })));
        assert_eq!(cluster.state.image_in("default".into(), "other").unwrap().blob, image("img").blob);
    }

    #[test]
    fn a_vm_gets_all_modules_of_its_kernel_and_keeps_their_content() {
        let mut cluster = Cluster::new(16);
        let put =
            |module_image| Command::PutKernel(Box::new(KernelRecord { module_image, ..kernel("default") }));
        let counted = |vm| crate::vm::plan_size::vm_plan_bytes(&vm);
        let without = counted(cluster.vm(create(1, "a")));
        let large = BlobRef { size_bytes: u64::MAX, ..blob(9) };
        cluster.run(put(Some(large))).unwrap();
        let more = counted(cluster.vm(create(2, "b"))) - without;
        let field = format!(r#""module_image":{},"#, serde_json::to_string(&large).unwrap());
        assert!(more >= u64::try_from(field.len()).unwrap(), "{more}: {field}");
        cluster.run(put(Some(blob(9)))).unwrap();
        assert_eq!(cluster.vm(create(3, "c")).pins.module_image, Some(blob(9)));
        cluster.run(put(None)).unwrap();
        assert!(cluster.state.needed_on(NodeId(1)).here.contains(&blob(9).digest));
    }

    #[test]
    fn parameters_of_a_kernel_count_for_the_size_of_plans() {
        let new = KernelRecord { parameters: vec!["audit=1".into()], ..kernel("default") };
        let put = Command::PutKernel(Box::new(new));
        let mut cluster = Cluster::new(16);
        let without = crate::vm::plan_size::vm_plan_bytes(&cluster.vm(create(1, "a")));
        cluster.run(put).unwrap();
        assert_eq!(crate::vm::plan_size::vm_plan_bytes(&cluster.vm(create(2, "b"))), without + 8);
        let plan = crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap();
        assert_eq!([plan.vms[0].cmdline.as_str(), plan.vms[1].cmdline.as_str()], ["", "audit=1"]);
    }

    /// A kernel that was found in the image `img`.
    fn own_kernel() -> Command {
        let image = Some(image("img").blob.digest);
        Command::PutKernel(Box::new(KernelRecord { kernel: blob(8), image, ..kernel("img") }))
    }

    #[test]
    fn vms_start_with_the_kernel_of_their_image_unless_they_name_another_one() {
        let mut cluster = Cluster::new(16);
        cluster.run(own_kernel()).unwrap();
        assert_eq!(cluster.vm(create(1, "a")).pins.kernel, blob(8));
        let mut named = create(2, "b");
        if let Command::CreateVm { spec, .. } = &mut named {
            spec.kernel = Some("default".into());
        }
        assert_eq!(cluster.vm(named).pins.kernel, kernel("default").kernel);
        let newer = ImageRecord { blob: blob(7), ..image("img") };
        cluster.run(Command::PutImage(Box::new(newer))).unwrap();
        assert_eq!(cluster.vm(create(3, "c")).pins.kernel, kernel("default").kernel);
        assert!(cluster.state.kernel("img").is_some(), "a VM uses it");
    }

    #[test]
    fn the_kernel_of_an_image_is_removed_with_its_last_name() {
        let mut cluster = Cluster::new(16);
        cluster.run(own_kernel()).unwrap();
        cluster.run(Command::TagImage { image: "img".into(), name: "other".into() }).unwrap();
        cluster.run(delete("img")).unwrap();
        assert!(cluster.state.kernel("img").is_some());
        cluster.run(delete("other")).unwrap();
        assert!(cluster.state.kernel("img").is_none() && cluster.state.kernel("default").is_some());
    }

    #[test]
    fn an_image_is_found_by_every_name_that_docker_has_for_it() {
        let mut cluster = Cluster::new(16);
        for name in ["nginx", "app:latest", "ghcr.io/a/b:1.2"] {
            cluster.run(Command::PutImage(Box::new(image(name)))).unwrap();
        }
        let called =
            |name: &str| cluster.state.image_called("default".into(), name).map(|image| image.name.clone());
        for (name, found) in [
            ("nginx:latest", Some("nginx")),
            ("docker.io/library/nginx", Some("nginx")),
            ("app", Some("app:latest")),
            ("ghcr.io/a/b:1.2", Some("ghcr.io/a/b:1.2")),
            ("ghcr.io/a/b", None),
            ("nginx:1", None),
            ("no name", None),
        ] {
            assert_eq!(called(name).as_deref(), found, "{name}");
        }
    }
}
