//! Both ends of the fixed newstyle handshake. A connection has one export, whose name is ignored.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Export, violation};
use crate::disk::buffer::{BLOCK, PIECE};
use crate::raft::peer::Stream;

const MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;

const FIXED_NEWSTYLE: u16 = 1;
const NO_ZEROES: u16 = 2;

const OPTION_EXPORT_NAME: u32 = 1;
const OPTION_ABORT: u32 = 2;
const OPTION_INFO: u32 = 6;
const OPTION_GO: u32 = 7;
/// Selects the rules between nodes. Other servers reply that they do not know it.
const OPTION_VERIFY: u32 = u32::from_be_bytes(*b"BLX1");

const REPLY_ACK: u32 = 1;
const REPLY_INFO: u32 = 3;
const REPLY_ERROR: u32 = 1 << 31;
const REPLY_UNSUPPORTED: u32 = REPLY_ERROR | 1;

const INFO_EXPORT: u16 = 0;
const INFO_BLOCK_SIZE: u16 = 3;

/// Most bytes of an option or of a reply. A name has at most 4096.
const DATA_MAX: u32 = 8192;

/// The server's end. Returns `None` if the client aborts.
pub(super) async fn accept(
    stream: &mut impl Stream,
    mut export: Export,
    alignment: u32,
) -> io::Result<Option<Export>> {
    let offered = FIXED_NEWSTYLE | NO_ZEROES;
    send(stream, &[&MAGIC.to_be_bytes(), &OPTION_MAGIC.to_be_bytes(), &offered.to_be_bytes()]).await?;
    let chosen = stream.read_u32().await?;
    if chosen & !u32::from(offered) != 0 {
        return Err(violation("the client has unknown flags"));
    }
    let described = [export.size.to_be_bytes().as_slice(), &export.flags.to_be_bytes()].concat();
    loop {
        if stream.read_u64().await? != OPTION_MAGIC {
            return Err(violation("an option has the wrong magic number"));
        }
        let option = stream.read_u32().await?;
        read_data(stream).await?;
        match option {
            OPTION_EXPORT_NAME => {
                let padding = vec![0; if chosen & u32::from(NO_ZEROES) == 0 { 124 } else { 0 }];
                return send(stream, &[&described, &padding]).await.map(|()| Some(export));
            }
            OPTION_INFO | OPTION_GO => {
                let sizes = [alignment, length_of(BLOCK)?, length_of(PIECE)?].map(u32::to_be_bytes).concat();
                reply(stream, option, REPLY_INFO, &[&INFO_EXPORT.to_be_bytes(), &described]).await?;
                reply(stream, option, REPLY_INFO, &[&INFO_BLOCK_SIZE.to_be_bytes(), &sizes]).await?;
            }
            OPTION_VERIFY => export.verifies = true,
            OPTION_ABORT => {}
            _ => {
                reply(stream, option, REPLY_UNSUPPORTED, &[]).await?;
                continue;
            }
        }
        reply(stream, option, REPLY_ACK, &[]).await?;
        match option {
            OPTION_GO => return Ok(Some(export)),
            OPTION_ABORT => return Ok(None),
            _ => {}
        }
    }
}

/// The client's end.
pub(super) async fn connect(stream: &mut impl Stream) -> io::Result<Export> {
    let magic = (stream.read_u64().await?, stream.read_u64().await?);
    if magic != (MAGIC, OPTION_MAGIC) || stream.read_u16().await? & FIXED_NEWSTYLE == 0 {
        return Err(violation("the server does not offer the fixed newstyle handshake"));
    }
    send(stream, &[&u32::from(FIXED_NEWSTYLE).to_be_bytes()]).await?;
    ask(stream, OPTION_VERIFY, &[]).await?;
    let verifies = read_reply(stream).await?.0 == REPLY_ACK;
    // The default export, whose name is empty, and no request for more information.
    ask(stream, OPTION_GO, &[0; 6]).await?;
    let mut export = None;
    loop {
        let (kind, data) = read_reply(stream).await?;
        let mut data = data.as_slice();
        if kind == REPLY_ACK {
            return export.ok_or_else(|| violation("the server does not describe its export"));
        } else if kind & REPLY_ERROR != 0 {
            return Err(violation("the server refuses its export"));
        } else if kind == REPLY_INFO && data.read_u16().await? == INFO_EXPORT {
            export = Some(Export { size: data.read_u64().await?, flags: data.read_u16().await?, verifies });
        }
    }
}

fn length_of(bytes: usize) -> io::Result<u32> {
    u32::try_from(bytes).map_err(io::Error::other)
}

async fn send(stream: &mut impl Stream, fields: &[&[u8]]) -> io::Result<()> {
    stream.write_all(&fields.concat()).await?;
    stream.flush().await
}

async fn ask(stream: &mut impl Stream, option: u32, data: &[u8]) -> io::Result<()> {
    let length = length_of(data.len())?.to_be_bytes();
    send(stream, &[&OPTION_MAGIC.to_be_bytes(), &option.to_be_bytes(), &length, data]).await
}

async fn reply(stream: &mut impl Stream, option: u32, kind: u32, fields: &[&[u8]]) -> io::Result<()> {
    let data = fields.concat();
    let head = [option, kind, length_of(data.len())?].map(u32::to_be_bytes).concat();
    send(stream, &[&REPLY_MAGIC.to_be_bytes(), &head, &data]).await
}

async fn read_reply(stream: &mut impl Stream) -> io::Result<(u32, Vec<u8>)> {
    if stream.read_u64().await? != REPLY_MAGIC {
        return Err(violation("the reply to an option has the wrong magic number"));
    }
    stream.read_u32().await?;
    Ok((stream.read_u32().await?, read_data(stream).await?))
}

async fn read_data(stream: &mut impl Stream) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    if length > DATA_MAX {
        return Err(violation("a message of the handshake is too long"));
    }
    let mut data = vec![0; length as usize];
    stream.read_exact(&mut data).await?;
    Ok(data)
}
