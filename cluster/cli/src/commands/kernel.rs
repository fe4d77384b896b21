//! `kernel`: guest kernels of the cluster.

use std::path::PathBuf;

use blixard_api::endpoint;
use blixard_api::image::KernelView;
use clap::Subcommand;

use crate::error::CliError;
use crate::output::Table;
use crate::output::results::{change_each, created, inspect_each, list, short_digest};
use crate::remote::context::Context;
use crate::remote::kernels::{Source, import, import_from};
use crate::units::{now_ms, show_age, show_bytes};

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
            created(context.output, &view, &view.name)
        }
        KernelCommand::Import { kernel, modules, release, name, from_image: None } => {
            let source = match (kernel, modules, release) {
                (Some(kernel), Some(modules), _) => Source::Files(kernel, modules),
                (_, _, Some(release)) => Source::Release(release),
                _ => Source::Host,
            };
            let view = import(&context.client, context.output, &name, source).await?;
            created(context.output, &view, &view.name)
        }
        KernelCommand::Ls => {
            let kernels = context.client.call(endpoint::ListKernels.at([])).await?.items;
            list(
                context.output,
                &kernels,
                |kernel| kernel.name.clone(),
                |wide| table(&kernels, wide, now_ms()),
            )?;
            Ok(0)
        }
        KernelCommand::Rm { names } => {
            change_each(context.output, &names, async |name: String| {
                context.client.call(endpoint::DeleteKernel.at([&name]).unread()).await?;
                Ok(name)
            })
            .await
        }
        KernelCommand::Inspect { names } => {
            inspect_each(context.output, &names, async |name: String| {
                Ok(context.client.call(endpoint::GetKernel.at([&name])).await?)
            })
            .await
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remote::kernels::bundle;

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

    #[tokio::test]
    async fn a_file_that_is_not_a_kernel_is_refused_before_the_upload() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("vmlinuz");
        std::fs::write(&file, [7; 100_000]).unwrap();
        let refused = bundle(Source::Files(file, folder.path().into())).await.err().unwrap();
        assert!(refused.to_text().contains("vmlinuz"), "{}", refused.to_text());
        assert_eq!(refused.code(), 1);
        let missing = bundle(Source::Release("no-such-release".into())).await.err().unwrap();
        assert_eq!(missing.code(), 3, "{}", missing.to_text());
    }
}
