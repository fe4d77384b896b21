//! Copies one file with the node's NBD code over plain TCP, for benchmarks and for comparisons.
//!
//! * `nbd serve ADDRESS FILE` serves an existing file to one client after the other. It prints its address.
//! * `nbd send ADDRESS FILE` copies a file to a blank export, flushes it, and prints the seconds taken.
#![expect(clippy::print_stdout, reason = "a program for the terminal")]

use std::fs::File;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use blixard_node::disk::Disk;
use blixard_node::moves::nbd::{self, Client, Zeros};
use tokio::net::{TcpListener, TcpStream};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main]
async fn main() -> Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.as_slice() {
        [verb, address, path] if verb == "serve" => serve(address, path).await,
        [verb, address, path] if verb == "send" => send(address, path).await,
        _ => bail!("usage: nbd serve|send ADDRESS FILE"),
    }
}

async fn serve(address: &str, path: &str) -> Result<()> {
    let listener = TcpListener::bind(address).await?;
    println!("{}", listener.local_addr()?);
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let disk =
            Disk::with_direct_reads(File::options().write(true).read(true).open(path)?, File::open(path)?)?;
        if let Err(error) = nbd::serve(stream, disk, None).await {
            println!("a connection has failed: {error}");
        }
    }
}

async fn send(address: &str, path: &str) -> Result<()> {
    let (disk, begin) =
        (Arc::new(Disk::with_direct_reads(File::open(path)?, File::open(path)?)?), Instant::now());
    let (stream, size) = (TcpStream::connect(address).await?, disk.size()?);
    stream.set_nodelay(true)?;
    let mut client = Client::connect(Box::new(stream), Arc::default()).await?;
    ensure!(client.size() >= size, "the export is smaller than the file");
    let (mut ranges, mut from) = (Vec::new(), 0);
    while let Some((offset, length)) = disk.data_from(from)? {
        ranges.push((offset, length));
        from = offset + length;
    }
    client.copy(&disk, size, ranges, Zeros::Skip).await?;
    client.finish().await?;
    println!("{:.3}", begin.elapsed().as_secs_f64());
    Ok(())
}
