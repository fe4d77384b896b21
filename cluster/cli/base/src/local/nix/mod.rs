//! Images from Nix. The user's own `nix` builds a package or a system, and prints the files of its closure.

mod archive;
mod layout;
mod nar;
mod program;

use std::io;
use std::path::Path;
use std::sync::Arc;

use blixard_api::client::Upload;
use tempfile::TempDir;

use self::archive::Archive;
use self::layout::Package;
use self::program::Installable;
use super::upload::produced;
use crate::error::CliError;

/// What Nix has built, ready to be sent as an image.
pub struct NixImage {
    archive: Arc<Archive>,
    /// Has the links that keep the garbage collector from the closure.
    _roots: TempDir,
}

/// Builds a store path, a `.nix` file or a flake, and reads its closure once.
pub async fn build(wanted: &str, is_quiet: bool) -> Result<NixImage, CliError> {
    let installable = Installable::of(wanted, Path::new(wanted).symlink_metadata().is_ok());
    let roots = tempfile::Builder::new().prefix("blixard-nix-").tempdir();
    let roots = roots.map_err(|error| CliError::local("cannot create a temporary folder", error))?;
    let folder = roots.path().to_owned();
    let built = tokio::task::spawn_blocking(move || {
        let outputs = installable.build(&folder, is_quiet)?;
        let closure = program::closure(&outputs)?;
        let package = Package { main_program: installable.main_program(), ..Package::new(outputs) };
        Archive::measure(package, closure)
    });
    let archive = built.await.map_err(io::Error::other).flatten().map_err(|source| {
        let suggestion = match source.kind() {
            io::ErrorKind::NotFound => "install Nix, and add its programs to PATH".into(),
            _ => format!(
                "find the cause with: nix build --no-link {}",
                shlex::try_quote(wanted).unwrap_or_default()
            ),
        };
        CliError::Local {
            what: format!("cannot get {wanted} from Nix"),
            source,
            suggestion: Some(suggestion),
        }
    })?;
    Ok(NixImage { archive: Arc::new(archive), _roots: roots })
}

impl NixImage {
    /// The name of the package without its version, if an image can have it.
    pub fn name(&self) -> Option<String> {
        let name = self.archive.package.name().to_ascii_lowercase();
        blixard_api::check_name(&name, true).is_ok().then_some(name)
    }

    /// Whether VMs of the image know what to run.
    pub fn has_command(&self) -> bool {
        self.archive.package.command().is_some()
    }

    /// The image as an archive of Docker, which is written while it is sent.
    pub fn upload(&self) -> Upload {
        let archive = Arc::clone(&self.archive);
        produced(move |out| archive.write(out))
    }
}
