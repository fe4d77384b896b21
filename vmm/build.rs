//! Makes the linker keep release programs small, because a VMM maps nearly all of its file.

use std::env::var;
use std::io::{Result, Write, stdout};

fn main() -> Result<()> {
    let mut cargo = stdout();
    writeln!(cargo, "cargo::rerun-if-changed=no-unwind-tables.ld")?;
    // Other linkers lack these options, or need them in another form.
    let uses_lld = var("RUSTC_LINKER").is_ok_and(|linker| linker.ends_with("rust-lld"));
    if uses_lld && var("PROFILE").is_ok_and(|profile| profile == "release") {
        let script = concat!("-T", env!("CARGO_MANIFEST_DIR"), "/no-unwind-tables.ld");
        for option in ["--icf=all", "-O2", "-zpack-relative-relocs", script] {
            writeln!(cargo, "cargo::rustc-link-arg-bins={option}")?;
        }
    }
    Ok(())
}
