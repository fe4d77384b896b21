//! Passes linker options that shrink release builds. Nearly all of a VMM's executable is resident in memory.

use std::env::var;
use std::error::Error;
use std::io::{Write, stdout};

/// Release programs never unwind (`src/no_unwinder.rs`). The compiler emits the tables even with
/// `-Cforce-unwind-tables=no`, because the standard library has them.
const NO_UNWIND_TABLES: &str =
    "SECTIONS { /DISCARD/ : { *(.eh_frame .gcc_except_table*) } } INSERT AFTER .text;\n";

fn main() -> Result<(), Box<dyn Error>> {
    let mut cargo = stdout();
    writeln!(cargo, "cargo::rerun-if-changed=build.rs")?;
    // Other linkers lack these options, or need them in another form.
    let uses_lld = var("RUSTC_LINKER").is_ok_and(|linker| linker.ends_with("rust-lld"));
    if uses_lld && var("PROFILE")? == "release" {
        // Cargo corrects paths below `OUT_DIR` when the folder is moved.
        let script = format!("{}/no-unwind-tables.ld", var("OUT_DIR")?);
        std::fs::write(&script, NO_UNWIND_TABLES)?;
        // Each VM has its own copy of the writable pages. They are fewest if the data begins with a page.
        let aligned = "-zseparate-loadable-segments";
        for option in ["--icf=all", "-O2", "-zpack-relative-relocs", aligned, &format!("-T{script}")] {
            writeln!(cargo, "cargo::rustc-link-arg-bins={option}")?;
        }
    }
    Ok(())
}
