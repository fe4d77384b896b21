//! `kernel`: guest kernels of the cluster.

use std::io;
use std::path::{Path, PathBuf};

use blixard_api::Client;
use blixard_api::client::Upload;
use blixard_api::image::KernelView;
use blixard_images::kernel::{
    CollectError, collect_kernel, collect_modules, installed_kernel, packaged_kernel, write_kernel_bundle,
};
use clap::Subcommand;

use crate::Context;
use crate::error::CliError;
use crate::output::{Output, Table};
use crate::progress::Progress;
use crate::results::{change_each, created, inspect_each, list, short_digest};
use crate::units::{now_ms, show_age, show_bytes};
use crate::upload::{self, check_name};

/// Commands of `kernel`.
#[derive(Debug, Subcommand)]
pub enum KernelCommand {
    /// Import a guest kernel with its modules, by default that of blixard-guest-kernel, or else this host's
    Import {
        /// Kernel file (bzImage or ELF vmlinux)
        ///
        /// It needs --modules.
        #[arg(long, value_name = "FILE", requires = "modules", conflicts_with = "release")]
        kernel: Option<PathBuf>,
        /// Its modules, for example /lib/modules/6.1.0-1-amd64
        #[arg(long, value_name = "DIR", requires = "kernel")]
        modules: Option<PathBuf>,
        /// Release that is installed on this host, as named in /lib/modules
        #[arg(long)]
        release: Option<String>,
        /// Take the kernel in an image of the cluster, and start VMs of the image with it
        #[arg(long, value_name = "IMAGE", conflicts_with_all = ["kernel", "modules", "release", "name"])]
        from_image: Option<String>,
        /// Name
        #[arg(long, default_value = "default")]
        name: String,
    },
    /// List kernels
    #[command(visible_alias = "list")]
    Ls,
    /// Remove kernels
    Rm {
        /// Names
        #[arg(required = true, value_name = "KERNEL")]
        names: Vec<String>,
    },
    /// Show all details of kernels as a JSON array
    Inspect {
        /// Names
        #[arg(required = true, value_name = "KERNEL")]
        names: Vec<String>,
    },
}

/// `kernel`.
pub async fn kernel(context: &Context, command: KernelCommand) -> Result<u8, CliError> {
    match command {
        KernelCommand::Import { from_image: Some(image), .. } => {
            let view = import_from(context, &image).await?;
            created(context, &view, &view.name)
        }
        KernelCommand::Import { kernel, modules, release, name, from_image: None } => {
            let source = match (kernel, modules, release) {
                (Some(kernel), Some(modules), _) => Source::Files(kernel, modules),
                (_, _, Some(release)) => Source::Release(release),
                _ => Source::Host,
            };
            let view = import(&context.client, context.output, &name, source).await?;
            created(context, &view, &view.name)
        }
        KernelCommand::Ls => {
            let kernels = context.client.list_kernels().await?.items;
            list(context, &kernels, |kernel| kernel.name.clone(), |wide| table(&kernels, wide, now_ms()))?;
            Ok(0)
        }
        KernelCommand::Rm { names } => {
            change_each(context, &names, async |name: String| {
                context.client.delete_kernel(&name).await?;
                Ok(name)
            })
            .await
        }
        KernelCommand::Inspect { names } => {
            inspect_each(context, &names, async |name: String| Ok(context.client.kernel(&name).await?)).await
        }
    }
}

/// The kernel of VMs that do not name one.
pub const DEFAULT: &str = "default";

/// First feature level of a cluster whose nodes accept all modules of a kernel.
const ALL_MODULES_LEVEL: u32 = 11;
/// First feature level of a cluster that converts images for kernels without EROFS.
const CONVERTING_LEVEL: u32 = 12;

/// Which kernel is imported.
pub enum Source {
    /// The one of the package `blixard-guest-kernel`, or else the one that this host runs.
    Host,
    /// One that is installed on this host.
    Release(String),
    /// A file and its modules.
    Files(PathBuf, PathBuf),
}

fn table(kernels: &[KernelView], wide: bool, now_ms: u64) -> String {
    let mut table = Table::new(&["NAME", "RELEASE", "DIGEST", "SIZE", "MODULES", "AGE"]);
    for kernel in kernels {
        table.row(vec![
            kernel.name.clone(),
            kernel.release.clone(),
            short_digest(&kernel.digest, wide),
            show_bytes(kernel.size_bytes),
            if wide { kernel.modules.join(",") } else { kernel.modules.len().to_string() },
            show_age(now_ms.saturating_sub(kernel.created_at_ms)),
        ]);
    }
    table.render()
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
    let upload = bundle(source, client.version().await?.feature_level).await?;
    let counter = progress.counter(upload.length());
    let upload = upload.with_progress(move |bytes| counter.set(bytes));
    let view = client.import_kernel(name, upload).await?;
    progress.finish(&format!("imported kernel {} ({})", view.release, show_bytes(view.size_bytes)));
    Ok(view)
}

/// Imports the kernel in an image of the cluster, under the name of the image.
pub async fn import_from(context: &Context, image: &str) -> Result<KernelView, CliError> {
    let progress = Progress::start(context.output, &format!("importing the kernel of {image}"));
    let view = context.client.import_kernel_of(image).await?;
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

/// The upload of a kernel for a cluster of this feature level.
async fn bundle(source: Source, feature_level: u32) -> Result<Upload, CliError> {
    let (kernel, modules) = match source {
        Source::Files(kernel, modules) => (kernel, modules),
        Source::Release(release) => installed_kernel(Path::new("/"), &release),
        Source::Host => default_kernel(Path::new("/"))?,
    };
    let collect = move || {
        let mut files = collect_kernel(&kernel, &modules, feature_level >= CONVERTING_LEVEL)?;
        if feature_level >= ALL_MODULES_LEVEL {
            files.extend(collect_modules(&modules)?);
        }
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
    fn the_table_shows_release_and_number_of_modules() {
        let kernel: KernelView = serde_json::from_value(serde_json::json!({
            "name": "default", "release": "6.1.0-1-cloud-amd64", "digest": "sha256:0123456789abcdef",
            "initramfs_digest": "sha256:00", "size_bytes": 20 << 20, "modules": ["ext4", "erofs"], "created_at_ms": 0
        }))
        .unwrap();
        assert_eq!(
            table(&[kernel], false, 5000),
            "NAME      RELEASE               DIGEST                SIZE     MODULES   AGE\n\
             default   6.1.0-1-cloud-amd64   sha256:0123456789ab   20 MiB   2         5s\n"
        );
    }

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

    #[tokio::test]
    async fn a_file_that_is_not_a_kernel_is_refused_before_the_upload() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("vmlinuz");
        std::fs::write(&file, [7; 100_000]).unwrap();
        let refused = bundle(Source::Files(file, folder.path().into()), 12).await.err().unwrap();
        assert!(refused.to_text().contains("vmlinuz"), "{}", refused.to_text());
        assert_eq!(refused.code(), 1);
        let missing = bundle(Source::Release("no-such-release".into()), 12).await.err().unwrap();
        assert_eq!(missing.code(), 3, "{}", missing.to_text());
    }
}
