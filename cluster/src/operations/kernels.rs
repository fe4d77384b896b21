//! Guest kernels.

use std::io::Read;
use std::sync::Arc;

use blixard_api::image::{COMMON, KernelView};
use blixard_api::vm::VmSpec;
use blixard_api::{Page, ProjectName, ProjectStr, endpoint};
use http::StatusCode;

use super::images::content::{self, Content, content_answer, sweep_after};
use super::images::{save, uploads};
use super::options::{Freshness, Listing, UploadName};
use super::progress::{Step, Work};
use super::{Api, Call, Failure, Operation, Replied, conditions};
use crate::byte_stream::ByteStream;
use crate::errors::chain;
use crate::images::{Import, ImportFailure};
use crate::state::{Answer, Command, DEFAULT_KERNEL, ImageRecord, KernelRecord, Refusal, Resource, State};

/// An import of the host's own kernel.
pub type HostImport = Work<(Result<KernelRecord, ImportFailure>, Import)>;

pub(super) fn view(kernel: &KernelRecord) -> KernelView {
    KernelView {
        name: kernel.name.clone(),
        release: kernel.release.clone(),
        digest: kernel.kernel.digest.to_string(),
        initramfs_digest: kernel.initramfs.digest.to_string(),
        size_bytes: kernel.blobs().map(|blob| blob.size_bytes).fold(0, u64::saturating_add),
        modules: kernel.modules.clone(),
        stacks_mounts: true,
        parameters: kernel.parameters.clone(),
        created_at_ms: kernel.created_at_ms,
    }
}

impl Content for KernelRecord {
    type View = KernelView;
    const IS_IMAGE: bool = false;

    fn all<'a>(state: &'a State, _project: &'a ProjectStr) -> impl Iterator<Item = &'a Arc<Self>> {
        state.kernels()
    }

    fn find<'a>(state: &'a State, _owner: &ProjectStr, name: &str) -> Option<&'a Arc<Self>> {
        state.kernel(name)
    }

    fn missing(name: &str) -> Refusal {
        Refusal::NoKernel(name.to_owned())
    }

    fn resource(name: &str) -> Resource {
        Resource::Kernel(name.to_owned())
    }

    fn in_answer(done: Answer) -> Option<Arc<Self>> {
        if let Answer::Kernel(record) = done { Some(record) } else { None }
    }

    fn key(&self) -> String {
        self.name.clone()
    }

    fn view(&self) -> KernelView {
        view(self)
    }

    fn import(
        import: &mut Import,
        _owner: ProjectName,
        name: String,
        source: &mut dyn Read,
    ) -> Result<Self, ImportFailure> {
        import.kernel(name, source)
    }

    fn put(self) -> Command {
        Command::PutKernel(Box::new(self))
    }

    fn delete(name: String) -> Command {
        Command::DeleteKernel { name }
    }
}

impl Operation for endpoint::ListKernels {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<KernelView>> {
        content::list::<KernelRecord>(cx, listing, |_| true).await
    }
}

impl Operation for endpoint::GetKernel {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<KernelView> {
        content::get::<KernelRecord>(cx, freshness).await
    }
}

impl Operation for endpoint::ImportKernel {
    type Options = UploadName;

    async fn run(cx: &Call<Self>, UploadName(name): UploadName, body: ByteStream) -> Replied<KernelView> {
        content::upload::<KernelRecord>(cx, name, body).await
    }
}

impl Operation for endpoint::DeleteKernel {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<KernelView> {
        content::delete::<KernelRecord>(cx).await
    }
}

impl Operation for endpoint::ImportImageKernel {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<KernelView> {
        let api = &cx.api;
        let expected = cx.expected()?;
        let (revision, done) = cx
            .once(async |key, _| {
                // All projects can use a kernel, so it must not come from the image of one.
                let found = api.find_content::<ImageRecord>(COMMON, &cx.name).await?;
                let image = found.ok_or_else(|| Refusal::NoImage(cx.name.clone()))?;
                let is_taken = image.name == DEFAULT_KERNEL || {
                    let state = api.consensus.replica().state();
                    state.kernel(&image.name).is_some_and(|known| known.image.is_none())
                };
                if is_taken {
                    let text = format!(
                        "the kernel would get the image's name, but {:?} is another kernel",
                        image.name
                    );
                    return Err(Failure::conflict(text).suggest(format!(
                        "give the image another name first: blixard image tag {} NAME",
                        image.name
                    )));
                }
                let resource = Resource::Image(image.name.clone());
                let _step = api.controls.progress.enter(Step::ImportKernel);
                save::fetch(api, image.blob).await?;
                let place = api.importer.begin_upload().await;
                let mut import =
                    place.ok_or_else(|| uploads::busy("try again when one of them has ended"))?;
                let mut work = Work::spawn(move || (import.kernel_of(&image), import));
                let made = api.controls.progress.finish(&mut work).await;
                let (made, kept) = made
                    .map_err(|error| Failure::internal(format!("the import failed unexpectedly: {error}")))?;
                let kernel = made.map_err(|failure| {
                    if failure.is_ours() || failure.is_full_disk() {
                        return uploads::refused(&failure);
                    }
                    Failure::unprocessable(chain(&failure)).suggest(format!(
                "VMs of the image start with the kernel {DEFAULT_KERNEL:?} unless you name another one: \
                 blixard run --kernel NAME"
            ))
                })?;
                tracing::info!(name = kernel.name, release = kernel.release, "kernel of an image imported");
                let put = kernel.put();
                let _kept = api.check_image_limit(&put, kept).await?;
                api.propose(key, conditions::only_if(expected, resource, put)).await
            })
            .await?;
        sweep_after(api, &done);
        if let Answer::Kernel(kernel) = &done {
            api.convert_for_jobs(&kernel.name).await;
        }
        content_answer::<KernelRecord>(api, StatusCode::CREATED, revision, done)
    }
}

impl Api {
    /// Imports the host's own kernel as the default kernel, if a VM needs that and there is none.
    ///
    /// # Errors
    /// 404 with the reason why the host's kernel cannot be used, 507 if it exceeds `limits.images-mib`.
    pub(super) async fn ensure_kernel(&self, project: &ProjectStr, spec: &VmSpec) -> Result<(), Failure> {
        let known = || {
            let state = self.consensus.replica().state();
            let name = state.kernel_for(project, &spec.image, spec.kernel.as_deref());
            name != DEFAULT_KERNEL || state.kernel(DEFAULT_KERNEL).is_some()
        };
        if known() {
            // An abandoned import would keep its content from being swept.
            if let Ok(mut abandoned) = self.default_kernel.try_lock() {
                abandoned.take_if(|_| self.consensus.replica().state().kernel(DEFAULT_KERNEL).is_some());
            }
            return Ok(());
        }
        let _step = self.controls.progress.enter(Step::ImportKernel);
        let mut running = self.default_kernel.lock().await;
        // There may be one that this node does not know yet.
        self.catch_up().await?;
        if known() {
            return Ok(());
        }
        let work = running.get_or_insert_with(|| {
            let mut import = self.importer.begin();
            Work::spawn(move || (import.host_kernel(DEFAULT_KERNEL.into()), import))
        });
        let made = self.controls.progress.finish(work).await;
        *running = None;
        let (made, kept) =
            made.map_err(|error| Failure::internal(format!("the import failed unexpectedly: {error}")))?;
        let kernel = made.map_err(|failure| {
            let text = chain(&failure);
            Failure::not_found(format!("there is no kernel {DEFAULT_KERNEL:?} yet, and {text}"))
                .suggest(failure.suggestion().unwrap_or_else(|| "sudo blixard kernel import".into()))
        })?;
        let release = kernel.release.clone();
        let put = kernel.put();
        let _kept = self.check_image_limit(&put, kept).await?;
        tracing::info!(release, "the host's own kernel is the default kernel");
        self.propose(None, put).await?;
        Ok(())
    }
}
