//! Imports guest kernels, from uploaded bundles, images or the host's own files.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;

use blixard_agent_api::BlobRef;
use blixard_images::kernel::{
    BundleFile, KERNEL_LABEL, KernelLimits, PARAMETERS_LABEL, collect_kernel, collect_modules,
    collect_stored_kernel, installed_kernel, packaged_kernel, read_kernel_bundle, usable_parameters,
    write_kernel_bundle,
};
use blixard_images::{Reserve, build_initramfs};
use ring::digest::{Context, SHA256};

use super::blobs::digest_of;
use super::import::{FREE_BYTES_MIN, Import, ImportFailure};
use crate::clock;
use crate::state::{ImageRecord, KernelRecord};

impl Import {
    /// Reads a kernel bundle. Stores the kernel, an initramfs with the modules that a guest boots with, and a
    /// file system with all modules, if the bundle has them.
    ///
    /// # Errors
    /// See [`ImportFailure`]. Then nothing is left behind, except content that a later sweep removes.
    pub fn kernel(&mut self, name: String, source: &mut dyn Read) -> Result<KernelRecord, ImportFailure> {
        let init = self.stored_init()?;
        let limits = KernelLimits { free_bytes: FREE_BYTES_MIN, ..KernelLimits::default() };
        let mut bundle = read_kernel_bundle(source, self.blobs().spool(), &limits)
            .map_err(|error| ImportFailure::Kernel(Box::new(error)))?;
        let kernel = self.keep_hashed(|out| io::copy(&mut bundle.kernel, out).map(|_| ()))?;
        let mut refused = None;
        let initramfs =
            self.keep_hashed(|out| match build_initramfs(init.as_deref(), &bundle.modules, out) {
                Ok(()) => Ok(()),
                Err(error) => {
                    refused = Some(error);
                    Err(io::Error::other("cannot build the initramfs"))
                }
            });
        let initramfs = match (initramfs, refused) {
            (_, Some(error)) => return Err(ImportFailure::Initramfs(error)),
            (kept, None) => kept?,
        };
        let mut module_image = match &bundle.module_image {
            Some(image) => Some(self.store(|_, _, out| image.write(out), || true)?.blob),
            None => None,
        };
        if bundle.lacks_erofs {
            module_image = module_image.map(|image| self.convert(image)).transpose()?;
        }
        Ok(KernelRecord {
            name,
            release: bundle.release,
            kernel,
            initramfs,
            modules: bundle.modules.into_iter().map(|(file, _)| file).collect(),
            created_at_ms: clock::now_ms(),
            module_image,
            lacks_erofs: bundle.lacks_erofs,
            takes_secrets: init.is_some(),
            stacks_mounts: init.is_some(),
            image: None,
            parameters: Vec::new(),
        })
    }

    /// Imports the kernel of the package `blixard-guest-kernel`, or else the one that this host runs, with
    /// its modules.
    ///
    /// # Errors
    /// See [`ImportFailure`]. On many hosts only root can read the kernel.
    pub fn host_kernel(&mut self, name: String) -> Result<KernelRecord, ImportFailure> {
        let release =
            std::fs::read_to_string("/proc/sys/kernel/osrelease").map_err(ImportFailure::Temporary)?;
        let root = Path::new("/");
        let (kernel, modules) =
            packaged_kernel(root).unwrap_or_else(|| installed_kernel(root, release.trim()));
        let files = collect_kernel(&kernel, &modules).and_then(|mut files| {
            files.extend(collect_modules(&modules)?);
            Ok(files)
        });
        self.collected(name, &files.map_err(|error| ImportFailure::HostKernel(Box::new(error)))?)
    }

    /// Imports the default or else the newest kernel of an image, under the name of the image.
    ///
    /// # Errors
    /// See [`ImportFailure`].
    pub fn kernel_of(&mut self, image: &ImageRecord) -> Result<KernelRecord, ImportFailure> {
        let file = self.blobs().open(image.blob.digest).map_err(ImportFailure::Keep)?;
        let preferred = image.config.labels.get(KERNEL_LABEL).map(String::as_str);
        let files = collect_stored_kernel(file, preferred)
            .map_err(|error| ImportFailure::ImageKernel(Box::new(error)))?;
        let kernel = self.collected(image.name.clone(), &files)?;
        // The label is checked again, because an image from a registry or an archive can have any labels.
        let label = image.config.labels.get(PARAMETERS_LABEL).map_or("", String::as_str);
        let parameters = usable_parameters(label.split(' '));
        Ok(KernelRecord { image: Some(image.blob.digest), parameters, ..kernel })
    }

    fn collected(&mut self, name: String, files: &[BundleFile]) -> Result<KernelRecord, ImportFailure> {
        let bytes = files.iter().map(|file| file.contents.length()).fold(0, u64::saturating_add);
        Reserve::new(self.blobs().spool(), FREE_BYTES_MIN).take(bytes).map_err(ImportFailure::Temporary)?;
        let mut bundle = tempfile::tempfile_in(self.blobs().spool()).map_err(ImportFailure::Temporary)?;
        write_kernel_bundle(files, &mut bundle).map_err(ImportFailure::Temporary)?;
        bundle.rewind().map_err(ImportFailure::Temporary)?;
        self.kernel(name, &mut bundle)
    }

    /// Stores what `write` writes.
    fn keep_hashed(
        &mut self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<BlobRef, ImportFailure> {
        let mut temporary =
            tempfile::NamedTempFile::new_in(self.blobs().spool()).map_err(ImportFailure::Temporary)?;
        let reserve = Reserve::new(self.blobs().spool(), FREE_BYTES_MIN);
        let mut out = Hashed { file: temporary.as_file_mut(), hash: Context::new(&SHA256), reserve };
        write(&mut out).map_err(ImportFailure::Temporary)?;
        let digest = digest_of(out.hash).map_err(ImportFailure::Temporary)?;
        self.keep(digest, temporary)
    }
}

struct Hashed<'a> {
    file: &'a mut File,
    hash: Context,
    reserve: Reserve,
}

impl Write for Hashed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.reserve.take(u64::try_from(bytes.len()).unwrap_or(u64::MAX))?;
        let count = self.file.write(bytes)?;
        self.hash.update(bytes.get(..count).unwrap_or(bytes));
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
