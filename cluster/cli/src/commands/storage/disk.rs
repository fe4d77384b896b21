//! `volume export` and `volume import`: the content of volumes as raw disks.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

use blixard_api::client::Upload;
use blixard_api::endpoint;
use blixard_api::volume::CreateVolume;
use blixard_images::{Decoder, ext4_bytes};
use clap::Args;
use clap::builder::{PathBufValueParser, TypedValueParser};

use super::new_volume::NewVolume;
use crate::error::CliError;
use crate::local::upload::piped;
use crate::options::global::Target;
use crate::output::progress::Progress;
use crate::output::results::created;
use crate::remote::context::Context;
use crate::remote::download;

/// How much of a disk is read to find out its size.
const HEAD: u64 = 4096;

/// Options of `volume export`.
#[derive(Debug, Args)]
pub struct ExportOptions {
    /// Name or id of a volume or snapshot
    pub volume: String,
    /// File to write [default: standard output]
    // As for `image save`.
    #[arg(id = "output", short, long, value_name = "FILE",
        value_parser = PathBufValueParser::new().map(Target::File))]
    pub target: Option<Target>,
}

/// Options of `volume import`.
#[derive(Debug, Args)]
pub struct ImportOptions {
    #[command(flatten)]
    volume: NewVolume,
    /// Raw disk, also compressed with gzip, zstd or xz; - is standard input
    file: PathBuf,
}

/// `volume export`.
pub async fn export(context: &Context, options: ExportOptions) -> Result<u8, CliError> {
    let name = &options.volume;
    let path = download::target(options.target, || format!("blixard volume export {name} -o {name}.img"))?;
    let progress = Progress::start(context.output, &format!("exporting {name}"));
    let disk = context.client.export_volume(&context.project, name).await?;
    download::write(disk, path.as_deref(), &format!("exported {name}"), progress).await
}

/// `volume import`.
pub async fn import(context: &Context, options: ImportOptions) -> Result<u8, CliError> {
    let shown = options.file.display().to_string();
    let cannot = |error| CliError::local(format!("cannot read {shown}"), error);
    let source: Box<dyn Read + Send> = if options.file == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(&options.file).map_err(cannot)?)
    };
    let mut source = Decoder::new(source).map_err(cannot)?;
    let mut head = vec![];
    source.by_ref().take(HEAD).read_to_end(&mut head).map_err(cannot)?;
    let bytes = ext4_bytes(&head).ok_or_else(|| CliError::Usage {
        message: format!("{shown} is not a raw disk that starts with an ext4 file system"),
        suggestion: "make one from a folder: mkfs.ext4 -d FOLDER disk.img 1G".into(),
    })?;
    let volume = options.volume.request()?;
    let size_mib = Some(volume.size_mib.unwrap_or(0).max(bytes.div_ceil(1 << 20)).max(16));
    let wanted = CreateVolume { size_mib, import: true, ..volume };
    let volume = context.client.call(endpoint::CreateVolume.at([&context.project]).json(&wanted)).await?;
    let progress = Progress::start(context.output, &format!("importing {shown}"));
    let counter = progress.counter(Some(bytes));
    let disk = piped(move |out| {
        // What follows the file system has no meaning, but the checksum of a compressed file comes last.
        io::copy(&mut Cursor::new(head).chain(&mut source).take(bytes), out)?;
        if source.is_compressed() {
            io::copy(&mut source, &mut io::sink())?;
        }
        Ok(())
    });
    let disk = Upload::new(disk).with_progress(move |bytes| counter.set(bytes));
    let id = volume.id.to_string();
    let imported = tokio::select! {
        imported = context.client.import_volume(&context.project, &id, disk) => imported.map_err(CliError::from),
        _ = tokio::signal::ctrl_c() => Err(cannot(io::ErrorKind::Interrupted.into())),
    };
    drop(progress);
    match imported {
        Ok(volume) => created(context.output, &volume, &volume.name),
        Err(error) => {
            // A volume without content is useless. If this fails too, `volume ls` shows it.
            let _ = context.client.call(endpoint::DeleteVolume.at((&context.project, &id)).unread()).await;
            Err(error)
        }
    }
}
