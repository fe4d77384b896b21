//! The files of the host image as a folder, from which the lab starts its hosts.

use crate::cache::{Cache, Kind};
use crate::image::{self, Builder, Error};
use crate::leash::Leash;
use crate::programs;
use crate::recipe::{self, Suite};
use std::path::PathBuf;

/// debugfs ends with 0 after errors too, and it does not restore the sticky bit.
const UNPACK: &str = r#"mkdir -m 755 files && cd files
    errors=$(debugfs -R 'rdump / .' "$1" 2>&1 | sed '/^debugfs [0-9]/d')
    [ -z "$errors" ] || { echo "$errors" | head >&2; exit 1; }
    chmod 1777 tmp var/tmp"#;

/// Returns the folder. Creating it needs root, because the files keep their owners.
pub fn ensure(suite: Suite, cache: &Cache, leash: &Leash) -> Result<PathBuf, Error> {
    let image = image::ensure(suite, cache, leash)?;
    let entry = cache.ensure(Kind::Unpacked, &recipe::image_key(suite), leash, |new| {
        let mut command = programs::command("sh");
        command.args(["-ec", UNPACK, "sh"]).arg(image.file("root.ext4")).current_dir(new);
        Builder::new(leash)?.step("unpack the host image", &mut command)
    })?;
    Ok(entry.file("files"))
}
