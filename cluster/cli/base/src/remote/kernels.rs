//! Imports guest kernels from this host or from an image.

use std::io;
use std::path::{Path, PathBuf};

use blixard_api::Client;
use blixard_api::client::Upload;
use blixard_api::image::KernelView;
use blixard_images::kernel::{
    CollectError, collect_kernel, collect_modules, installed_kernel, packaged_kernel, write_kernel_bundle,
};

use super::context::Context;
use super::images::is_own;
use crate::error::{CliError, code};
use crate::local::upload::{self, check_name};
use crate::output::Output;
use crate::output::progress::Progress;
use crate::units::show_bytes;

/// The kernel of VMs that do not name one.
pub const DEFAULT: &str = "default";

/// Which kernel is imported.
pub enum Source {
    /// The one of the package `blixard-guest-kernel`, or else the one that this host runs.
    Host,
    /// One that is installed on this host.
    Release(String),
    /// A file and its modules.
    Files(PathBuf, PathBuf),
}

/// Imports a kernel under a name.
pub async fn import(
    client: &Client,
    output: Output,
    name: &str,
    source: Source,
) -> Result<KernelView, CliError> {
    check_name(name)?;
    let progress = Progress::start(output, &format!("importing kernel {name}"));
    let upload = bundle(source).await?;
    let counter = progress.counter(upload.length());
    let upload = upload.with_progress(move |bytes| counter.set(bytes));
    let view = client.import_kernel(name, upload).await?;
    progress.finish(&format!("imported kernel {} ({})", view.release, show_bytes(view.size_bytes)));
    Ok(view)
}

/// Imports the kernel in an image of the cluster, under the name of the image.
pub async fn import_from(context: &Context, image: &str) -> Result<KernelView, CliError> {
    let progress = Progress::start(context.output, &format!("importing the kernel of {image}"));
    let view = match context.client.import_kernel_of(image).await {
        Err(error) if error.status() == Some(404) && is_own(context, &context.project, image).await => {
            return Err(CliError::Vm {
                message: format!(
                    "all projects can use a kernel, but the image {image:?} belongs to project {}",
                    context.project
                ),
                suggestion: format!(
                    "blixard image save {image} | blixard image import - --name {image} --common"
                ),
                code: code::NOT_FOUND,
            });
        }
        imported => imported?,
    };
    progress.finish(&format!("imported kernel {} ({})", view.release, show_bytes(view.size_bytes)));
    Ok(view)
}

/// The file and the modules folder of [`Source::Host`]. `root` is `/`, except in tests.
fn default_kernel(root: &Path) -> Result<(PathBuf, PathBuf), CliError> {
    if let Some(packaged) = packaged_kernel(root) {
        return Ok(packaged);
    }
    let file = root.join("proc/sys/kernel/osrelease");
    let release = std::fs::read_to_string(&file)
        .map_err(|e| CliError::local(format!("cannot read {}", file.display()), e))?;
    Ok(installed_kernel(root, release.trim()))
}

/// The upload of a kernel.
pub async fn bundle(source: Source) -> Result<Upload, CliError> {
    let (kernel, modules) = match source {
        Source::Files(kernel, modules) => (kernel, modules),
        Source::Release(release) => installed_kernel(Path::new("/"), &release),
        Source::Host => default_kernel(Path::new("/"))?,
    };
    let collect = move || {
        let mut files = collect_kernel(&kernel, &modules)?;
        files.extend(collect_modules(&modules)?);
        Ok::<_, CollectError>(files)
    };
    let collected = tokio::task::spawn_blocking(collect).await;
    let files =
        collected.map_err(|e| CliError::local("cannot collect the kernel", io::Error::other(e)))??;
    Ok(upload::produced(move |out| write_kernel_bundle(&files, out)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_of_the_package_is_preferred_to_that_of_the_host() {
        let host = tempfile::tempdir().unwrap();
        let at = |path: &str| host.path().join(path);
        std::fs::create_dir_all(at("proc/sys/kernel")).unwrap();
        std::fs::write(at("proc/sys/kernel/osrelease"), "6.8.0\n").unwrap();
        assert_eq!(default_kernel(host.path()).unwrap(), (at("boot/vmlinuz-6.8.0"), at("lib/modules/6.8.0")));
        let package = at("usr/lib/blixard-guest-kernel");
        std::fs::create_dir_all(&package).unwrap();
        std::fs::write(package.join("release"), "6.1.0\n").unwrap();
        let packaged = (package.join("boot/vmlinuz-6.1.0"), package.join("lib/modules/6.1.0"));
        assert_eq!(default_kernel(host.path()).unwrap(), packaged);
    }
}
