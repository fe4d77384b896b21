//! Imports an archive, or an OCI layout in a folder, and prints what it is and how long it took:
//! `cargo run --release -p blixard-images --example import -- ARCHIVE|FOLDER IMAGE`
#![expect(clippy::print_stdout, reason = "a program for the terminal")]

use std::fs::File;
use std::path::Path;
use std::time::Instant;

use blixard_images::{ImageSource, Limits, hex, import_layout, import_rootfs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args_os().skip(1);
    let (Some(from), Some(to)) = (arguments.next(), arguments.next()) else {
        return Err("usage: import ARCHIVE|FOLDER IMAGE".into());
    };
    let (from, to) = (Path::new(&from), Path::new(&to));
    let spool = to.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."));
    let mut out = File::create(to)?;
    let (limits, started) = (Limits::default(), Instant::now());
    let mut read = 0;
    let mut progress = |bytes| read = bytes;
    let image = if from.is_dir() {
        import_layout(from, spool, &limits, &mut out, &mut progress)
    } else {
        let source = ImageSource { stream: &mut File::open(from)?, spool };
        import_rootfs(source, &limits, &mut out, &mut progress)
    }?;
    println!(
        "{} files, {} MiB from {} MiB in {:.2} s, sha256:{}",
        image.files,
        image.bytes >> 20,
        read >> 20,
        started.elapsed().as_secs_f64(),
        hex(&image.sha256)
    );
    println!("{:?}", image.config);
    Ok(())
}
