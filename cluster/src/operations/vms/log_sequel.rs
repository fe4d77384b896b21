//! Continues a followed log on the node to which its VM has moved.
//!
//! The log there begins with a copy of the one here. So the same request is answered by both, and the length
//! of this node's answer is left out of the other's.

use std::io;
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::endpoint::{self, Endpoint};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::Method;
use tokio::time::Instant;

use super::log_lines::Wanted;
use super::log_source::Source;
use crate::byte_stream::ByteStream;
use crate::member_client::Question;
use crate::operations::Api;
use crate::operations::options::{LogStream, ReadLog};

/// How much of the recorded output is compared, in milliseconds. It covers the difference between the clocks
/// of two hosts. The beginning of a long record is overwritten, so all of it cannot be compared.
const OVERLAP_MS: u64 = 5000;
/// Longest wait until the agent of the other node has the VM.
const PATIENCE: Duration = Duration::from_secs(30);
/// Pause between two attempts.
const AGAIN: Duration = Duration::from_millis(100);

/// What follows these sources, which have been read to their ends.
pub(super) async fn open(
    api: &Api,
    vm: VmId,
    sources: Vec<Source>,
    wanted: Wanted,
) -> io::Result<ByteStream> {
    let recent_ms = api.consensus.clock().now_ms().saturating_sub(OVERLAP_MS).max(wanted.since_ms);
    let mut streams = Vec::new();
    for source in sources {
        let (stream, since_ms) = match &source {
            Source::Console(..) => (Some(LogStream::Console), 0),
            Source::Output(output) => (output.only.map(LogStream::Only), recent_ms),
        };
        let length = move || source.length(Wanted { since_ms, ..wanted });
        let mut skip = tokio::task::spawn_blocking(length).await.map_err(io::Error::other)??;
        let until_ms = Some(wanted.until_ms).filter(|ms| *ms < u64::MAX);
        let (since_ms, timestamps) = (Some(since_ms), wanted.timestamps);
        let options = ReadLog { follow: true, since_ms, until_ms, tail: None, stream, timestamps };
        let mut new = move |mut bytes: Bytes| {
            let known = skip.min(bytes.len());
            skip -= known;
            bytes.split_off(known)
        };
        streams.push(ask(api, vm, options).await?.map(move |part| part.map(&mut new)));
    }
    let has_content =
        |part: &io::Result<Bytes>| std::future::ready(!part.as_ref().is_ok_and(Bytes::is_empty));
    Ok(ByteStream::new(stream::select_all(streams).filter(has_content)))
}

async fn ask(api: &Api, vm: VmId, options: ReadLog) -> io::Result<ByteStream> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let found = api.consensus.replica().state().vm(vm).cloned();
        let Some(vm) = found else { return Ok(ByteStream::Whole(Bytes::new())) };
        let path = endpoint::GetVmLogs.path((&vm.project, &vm.id.to_string())) + &query(options);
        match api.forward_stream("the VM is on", vm.node, Question::new(Method::GET, path)).await {
            Ok(reply) => return Ok(reply.value),
            Err(_) if Instant::now() < deadline && !api.stop.is_cancelled() => {
                tokio::time::sleep(AGAIN).await
            }
            Err(failure) => {
                return Err(io::Error::other(format!("cannot follow the log: {}", failure.reason())));
            }
        }
    }
}

/// The options for the node of the VM.
pub(super) fn query(ReadLog { follow, tail, stream, since_ms, until_ms, timestamps }: ReadLog) -> String {
    let optional = [
        tail.map(|lines| format!("&tail={lines}")),
        stream.map(|stream| format!("&stream={}", stream.name())),
        since_ms.map(|ms| format!("&since_ms={ms}")),
        until_ms.map(|ms| format!("&until_ms={ms}")),
        timestamps.then(|| "&timestamps=true".to_owned()),
    ];
    format!("?follow={follow}") + &optional.into_iter().flatten().collect::<String>()
}
