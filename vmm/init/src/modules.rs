//! Loads the kernel modules of the initramfs. `/modules/order` lists them, one per line, each after those
//! that it needs. They are not compressed.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::kmod::{ModuleInitFlags, finit_module};

/// Where the modules are in the initramfs.
pub const FOLDER: &str = "/modules";
/// Maximum number of modules.
const MODULES_MAX: usize = 512;
/// The kernel decompresses the module (include/uapi/linux/module.h). This needs Linux 5.17, built with
/// `CONFIG_MODULE_DECOMPRESS`.
const MODULE_INIT_COMPRESSED_FILE: ModuleInitFlags = ModuleInitFlags::from_bits_retain(4);

/// Why an order file is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    /// This line is not a plain file name ending in `.ko`.
    #[error("line {line} of the module order is not a module name: {name:?}")]
    NotAName {
        /// Line number, from 1.
        line: usize,
        /// The line.
        name: String,
    },
    /// There are too many lines.
    #[error("the module order has more than {MODULES_MAX} lines")]
    TooMany,
}

/// Returns the names in an order file.
///
/// # Errors
/// A line could lead outside of the directory, or there are too many lines.
pub fn parse_order(text: &str) -> Result<Vec<&str>, OrderError> {
    let names: Vec<&str> = text.lines().take(MODULES_MAX + 1).collect();
    if names.len() > MODULES_MAX {
        return Err(OrderError::TooMany);
    }
    for (line, name) in (1..).zip(&names) {
        let plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-.+".contains(&b));
        if !plain || name.starts_with('.') || !name.ends_with(".ko") || name.len() > 255 {
            return Err(OrderError::NotAName { line, name: (*name).into() });
        }
    }
    Ok(names)
}

/// The parameters of the module at `path`, from the words `MODULE.PARAMETER` of the kernel's command line.
/// The kernel applies them only to modules that are built in, and leaves the others to modprobe.
fn parameters(cmdline: &str, path: &str) -> String {
    let module = name_of(path);
    let mut is_quoted = false;
    let words = cmdline.split(|c: char| {
        is_quoted ^= c == '"';
        c.is_ascii_whitespace() && !is_quoted
    });
    let pairs = words.take_while(|word| *word != "--").filter_map(|word| word.split_once('.'));
    let own = pairs.filter(|(name, _)| canonical(name) == module);
    own.map(|(_, parameter)| parameter).collect::<Vec<_>>().join(" ")
}

/// Loads one module. A module that is already loaded is not an error.
///
/// # Errors
/// The file cannot be opened, or the kernel refuses the module.
pub fn load(directory: &Path, name: &str) -> io::Result<()> {
    let file = File::open(directory.join(name))?;
    let cmdline = std::fs::read_to_string("/proc/cmdline").unwrap_or_default();
    let given = CString::new(parameters(&cmdline, name))?;
    let loaded = match finit_module(&file, &given, ModuleInitFlags::empty()) {
        Err(Errno::ENOEXEC) if !name.ends_with(".ko") => {
            finit_module(&file, &given, MODULE_INIT_COMPRESSED_FILE)
        }
        loaded => loaded,
    };
    match loaded {
        Ok(()) | Err(Errno::EEXIST) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns the [`canonical`] name of the module in this file.
pub fn name_of(path: &str) -> String {
    let file = path.rsplit('/').next().unwrap_or(path);
    canonical(file.split(".ko").next().unwrap_or(file))
}

/// Returns a module's name in the kernel's form, in which `-` and `_` are the same.
pub fn canonical(name: &str) -> String {
    name.replace('-', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_the_file_is_kept() {
        assert_eq!(parse_order("virtio.ko\nvirtio-rng.ko\n").unwrap(), ["virtio.ko", "virtio-rng.ko"]);
        assert!(parse_order("").unwrap().is_empty());
    }

    #[test]
    fn an_invalid_module_name_is_refused_with_its_line_number() {
        for name in ["../a.ko", "a/b.ko", ".ko", "a.ko.xz", "", "a b.ko"] {
            let text = format!("good.ko\n{name}\n");
            let error = parse_order(&text).unwrap_err();
            assert_eq!(error, OrderError::NotAName { line: 2, name: name.into() });
        }
    }

    #[test]
    fn a_module_gets_its_parameters_from_the_command_line() {
        let cmdline = "quiet kvm-intel.nested=0 kvm.a=1 b=kvm_intel.c kvm_intel.d=\"1.2 3\" -- kvm.e\n";
        assert_eq!(parameters(cmdline, "kernel/arch/kvm-intel.ko.xz"), "nested=0 d=\"1.2 3\"");
        assert_eq!(parameters(cmdline, "kvm.ko"), "a=1");
        assert_eq!(parameters(cmdline, "quiet.ko"), "");
        assert_eq!(parameters("ipv6.disable=1\n", "ipv6.ko"), "disable=1");
    }

    #[test]
    fn a_flood_of_lines_is_refused() {
        assert_eq!(parse_order(&"a.ko\n".repeat(MODULES_MAX + 1)), Err(OrderError::TooMany));
    }
}
