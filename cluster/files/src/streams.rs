//! The operations that go on after they have begun. Dropping one ends it in the guest.

use std::io;

use blixard_copy::operation::{Answer, Change, Entry, Failure, FailureKind, HEADER, Record};
use blixard_vmm_api::guest::frame::Frame;
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::Error;
use crate::wire::{Input, Item, Output};

/// Most bytes of standard input in one frame.
const PIECE: usize = 64 << 10;
/// Most bytes of the answers that make up one list.
const LIST_BYTES_MAX: usize = 32 << 20;

pub(crate) async fn last_entry(output: &mut Output) -> Result<Entry, Error> {
    let Answer::Entry(entry) = output.answer().await? else { return Err(Error::Invalid) };
    output.expect(&Answer::Done).await?;
    Ok(*entry)
}

/// A list that is being read. A guest that keeps to the protocol has reported its failure before.
pub struct List<T> {
    output: Output,
    /// The next item. It is absent at the end.
    ahead: Option<T>,
    /// How many more items may come.
    room: usize,
    take: fn(Answer) -> Option<T>,
}

impl<T> List<T> {
    pub(crate) async fn begin(
        output: Output,
        most: usize,
        take: fn(Answer) -> Option<T>,
    ) -> Result<Self, Error> {
        let mut list = Self { output, ahead: None, room: most, take };
        list.read().await?;
        Ok(list)
    }

    /// Returns the next item, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        let Some(item) = self.ahead.take() else { return Ok(None) };
        self.read().await?;
        Ok(Some(item))
    }

    /// Returns all remaining items.
    pub async fn collect(mut self) -> Result<Vec<T>, Error> {
        let mut all = vec![];
        while let Some(item) = self.next().await? {
            all.push(item);
        }
        Ok(all)
    }

    async fn read(&mut self) -> Result<(), Error> {
        let answer = self.output.answer().await?;
        if answer == Answer::Done {
            return Ok(());
        }
        if self.room == 0 || self.output.answered > LIST_BYTES_MAX {
            return Err(Failure { kind: FailureKind::Limit, message: "the list is too long".into() }.into());
        }
        self.room -= 1;
        self.ahead = Some((self.take)(answer).ok_or(Error::Invalid)?);
        Ok(())
    }
}

/// A file that is being read.
pub struct Download {
    pub(crate) output: Output,
    pub(crate) left: Option<u64>,
    pub(crate) has_ended: bool,
}

impl Download {
    /// The number of bytes to come, if the guest knows it. Any other number is an error.
    pub fn length(&self) -> Option<u64> {
        self.left
    }

    /// Returns the next bytes, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if self.has_ended {
            return Ok(None);
        }
        match self.output.next().await? {
            Item::Data(bytes) => {
                if let Some(left) = &mut self.left {
                    *left = left.checked_sub(bytes.len() as u64).ok_or(Error::Invalid)?;
                }
                Ok(Some(bytes))
            }
            Item::Answer(Answer::Done) if self.left.unwrap_or(0) == 0 => {
                self.has_ended = true;
                Ok(None)
            }
            Item::Answer(_) => Err(Error::Invalid),
        }
    }
}

/// A file that is being written. Without [`Upload::finish`], the guest removes it if it is new.
pub struct Upload {
    input: Input,
    output: Output,
    /// The next record. Its header is filled in when it is sent.
    record: Vec<u8>,
}

impl Upload {
    pub(crate) fn new(input: Input, output: Output) -> Self {
        Self { input, output, record: vec![0; HEADER] }
    }

    /// Appends bytes. It waits while the guest is slower.
    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(PIECE - self.record.len()));
            self.record.extend_from_slice(now);
            if self.record.len() == PIECE {
                self.send().await?;
            }
            bytes = later;
        }
        Ok(())
    }

    /// Completes the file.
    pub async fn finish(mut self) -> Result<Entry, Error> {
        if self.record.len() > HEADER {
            self.send().await?;
        }
        self.send().await?;
        last_entry(&mut self.output).await
    }

    async fn send(&mut self) -> Result<(), Error> {
        let mut next = Vec::with_capacity(PIECE);
        next.resize(HEADER, 0);
        let mut record = std::mem::replace(&mut self.record, next);
        let header = Record::Data.header(record.len() - HEADER);
        if let Some(room) = record.first_chunk_mut() {
            *room = header;
        }
        // After a failure, init drops further input for some seconds.
        if !self.output.is_waiting().await && self.input.send(Frame::Stdin(record)).await.is_ok() {
            return Ok(());
        }
        Err(self.output.next().await.err().unwrap_or(Error::Invalid))
    }
}

/// The changes in a watched folder.
pub struct Changes(pub(crate) Output);

impl Changes {
    /// Waits for the next change. The call must not be dropped, except together with the watch.
    pub async fn next(&mut self) -> Result<Change, Error> {
        let Answer::Change(change) = self.0.answer().await? else { return Err(Error::Invalid) };
        Ok(change)
    }
}

/// A connection to a port of the guest.
pub struct Connection {
    pub(crate) input: Input,
    pub(crate) output: Output,
}

impl Connection {
    /// Copies between the server and `client`. Each side can close its direction alone. This returns when
    /// both have done so and the server has got all bytes, or when the client is gone.
    pub async fn relay(self, client: impl AsyncRead + AsyncWrite) -> Result<(), Error> {
        let Self { mut input, mut output } = self;
        let (mut from_client, mut to_client) = tokio::io::split(client);
        let up = async {
            let mut buffer = vec![0; PIECE];
            while let Ok(length) = from_client.read(&mut buffer).await {
                let bytes = buffer.get(..length).unwrap_or_default().to_vec();
                if input.send(Frame::Stdin(bytes)).await.is_err() || length == 0 {
                    // The other direction has the rest of the data, and the reason.
                    std::future::pending::<()>().await;
                }
            }
            Ok(())
        };
        let down = async {
            loop {
                match output.next().await? {
                    Item::Data(bytes) if deliver(&mut to_client, &bytes).await.is_err() => return Ok(()),
                    Item::Data(_) => {}
                    Item::Answer(Answer::Done) => break,
                    Item::Answer(_) => return Err(Error::Invalid),
                }
            }
            let _gone = to_client.shutdown().await;
            output.end().await
        };
        tokio::select! {
            result = up => result,
            result = down => result,
        }
    }
}

async fn deliver(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}
