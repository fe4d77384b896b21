//! Guest kernels. `blixard kernel import` collects one on a host and sends it as a bundle; a node reads it.
//!
//! A *kernel bundle* is a tar stream with the files `kernel` (bzImage or ELF vmlinux), `release` (the version
//! that `uname -r` will show) and `modules/NNN-name.ko`. The numbers are the load order. Modules may be
//! compressed and then have `.gz`, `.xz` or `.zst` at the end of their names. `all/…` has all modules and
//! their index, as in `/lib/modules/RELEASE`. `lacks-erofs` is there if the kernel has no EROFS. Older
//! programs neither write nor accept the last two.
//!
//! * `bundle`: writing and reading bundles
//! * `collect`: choosing the modules that a guest needs to start
//! * `installed`: where a host has kernels and modules
//! * `stored` with `newest`: the kernel in an image
//! * `parameters`: the parameters that it gets from the boot loader of a disk
//! * `folder` with `index`: all modules, which a guest loads when a program needs them
//! * `module_image`: the file system for these
//! * `image`, `elf`: what a kernel and a module must look like
//! * `payload`: the ELF kernel inside a bzImage

mod bundle;
mod collect;
pub(crate) mod elf;
mod folder;
pub(crate) mod image;
mod index;
mod installed;
mod module_image;
mod newest;
mod parameters;
mod payload;
mod stored;

pub use bundle::{
    BundleError, BundleFile, Contents, KernelBundle, KernelLimits, read_kernel_bundle, write_kernel_bundle,
};
pub use collect::{CollectError, collect_kernel};
pub use elf::ModuleError;
pub use folder::collect_modules;
pub use image::{KernelImage, NotAKernel};
pub use installed::{installed_kernel, packaged_kernel};
pub use module_image::ModuleImage;
pub use parameters::{PARAMETERS_LABEL, usable_parameters};
pub use stored::{StoredFile, collect_stored_kernel};

/// The label of an image that names the kernel which the boot loader of its disk starts by default.
pub const KERNEL_LABEL: &str = "blixard.default-kernel";
/// Most files. A distribution's kernel has about 6000 modules.
const FILES_MAX: u64 = 50_000;
