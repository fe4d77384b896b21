//! Logs: the last lines, and new ones as long as the VM runs.
//!
//! A log is the recorded output of the workload. The serial console is shown instead if the workload writes
//! there, and after the output if the guest has failed, because its kernel may have printed the reason.
//!
//! A file cannot be polled like a socket, and inotify needs rights on the file's path that this process does
//! not have. So a followed log is read again every `LOOK` while the VM runs. A console log that has become
//! shorter was begun from scratch by a new start, and is followed from its beginning.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_api::VmId;
use blixard_api::endpoint::{self, Endpoint};
use blixard_api::upgrade::spelling;
use blixard_api::vm::Stdio;
use blixard_vmm_api::ExitReason;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::Method;

use super::log_lines::Wanted;
use super::log_sequel::{self, query};
use super::log_source::Source;
use crate::byte_stream::ByteStream;
use crate::member_client::Question;
use crate::operations::options::{LogStream, ReadLog};
use crate::operations::{Api, Call, Failure, Operation, Replied, Reply, Shared};
use crate::state::NodeId;

/// How often a followed log is read again.
const LOOK: Duration = Duration::from_millis(100);
/// How long after the guest is ready its workload may begin to write to the record. Afterwards it counts as a
/// guest whose workload writes to the console.
const BEGIN_TIME: Duration = Duration::from_secs(2);

impl Operation for endpoint::GetVmLogs {
    type Options = ReadLog;

    async fn precheck(cx: &Call<Self>) -> Result<(), Failure> {
        cx.api.find_newest(&cx.project, &cx.name).await.map(drop)
    }

    async fn run(cx: &Call<Self>, options: ReadLog, (): ()) -> Replied<ByteStream> {
        let api = &cx.api;
        let vm = api.find_newest(&cx.project, &cx.name).await?;
        if vm.is_unstarted() {
            // Another node may just have started it.
            api.catch_up().await.ok();
            if api.find(&cx.project, &cx.name)?.is_unstarted() {
                return Ok(Reply::new(ByteStream::Whole(Bytes::new())));
            }
        }
        let Some(node) = api.elsewhere(&vm) else {
            return here(Arc::clone(api), vm.id, options).await.map(Reply::new);
        };
        let path = Self.path((&cx.project, &cx.name)) + &query(options);
        api.forward_stream("the VM is on", node, Question::new(Method::GET, path)).await
    }
}

/// The log of a VM of this node.
pub(crate) async fn here(api: Shared, vm: VmId, options: ReadLog) -> Result<ByteStream, Failure> {
    let ReadLog { follow, tail, stream, since_ms, until_ms, timestamps } = options;
    let wanted =
        Wanted { since_ms: since_ms.unwrap_or(0), until_ms: until_ms.unwrap_or(u64::MAX), timestamps };
    let output = async |only| match api.output(vm).await {
        Some(file) => open(move || Source::output(file, only, tail, wanted)).await.map(Some),
        None => Ok(None),
    };
    let console = async || {
        let file = File::from(api.ask_agent(move |agent| agent.open_log(vm)).await?);
        open(move || Source::console(file, tail, wanted)).await
    };
    let (sources, otherwise) = match stream {
        None => match output(None).await? {
            Some(output) => (vec![output], Some(console().await?)),
            None => (vec![console().await?], None),
        },
        Some(LogStream::Console) => (vec![console().await?], None),
        Some(LogStream::All) => {
            ([Some(console().await?), output(None).await?].into_iter().flatten().collect(), None)
        }
        Some(LogStream::Only(only)) => {
            let found = output(Some(only)).await?.filter(|output| output.has_begun().unwrap_or(false));
            let text = "the output of this VM is on its serial console only";
            (vec![found.ok_or_else(|| Failure::conflict(text))?], None)
        }
    };
    let reader = Reader { api, vm, sources, otherwise, follow, wanted, ready_since: None, sequel: None };
    let parts = stream::unfold(reader, |mut reader| async move {
        let part = reader.next().await.transpose()?;
        Some((part, reader))
    });
    Ok(ByteStream::new(parts))
}

async fn open(source: impl FnOnce() -> io::Result<Source> + Send + 'static) -> Result<Source, Failure> {
    let opened = tokio::task::spawn_blocking(source).await.map_err(io::Error::other).and_then(|r| r);
    opened.map_err(|error| Failure::internal(format!("cannot read the log: {error}")))
}

impl Api {
    /// The recorded output of a VM, if its workload may have any.
    async fn output(&self, vm: VmId) -> Option<File> {
        let has_pipes = {
            let state = self.consensus.replica().state();
            state.vm(vm).is_some_and(|vm| spelling::typed(vm.config().spec).stdio != Stdio::Console)
        };
        // If the agent cannot be reached, opening the console fails too.
        if has_pipes {
            self.ask_agent(move |agent| agent.open_output(vm)).await.ok().map(File::from)
        } else {
            None
        }
    }
}

struct Reader {
    api: Shared,
    vm: VmId,
    sources: Vec<Source>,
    /// The console, if it may have to be shown later.
    otherwise: Option<Source>,
    follow: bool,
    /// Following ends at its `until_ms`.
    wanted: Wanted,
    /// When the guest was first seen to be ready.
    ready_since: Option<Instant>,
    /// The rest of the log, once the VM has moved to another node.
    sequel: Option<ByteStream>,
}

impl Reader {
    /// The next part; `None` at the end.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            if let Some(sequel) = &mut self.sequel {
                return self.api.stop.run_until_cancelled(sequel.next()).await.flatten().transpose();
            }
            // Check this before reading, so that what a VM wrote before it ended is still read.
            let in_time = self.api.consensus.clock().now_ms() < self.wanted.until_ms;
            let writer = self.writer().filter(|_| self.follow && in_time && !self.api.stop.is_cancelled());
            let continues = writer.is_some();
            let mut sources = std::mem::take(&mut self.sources);
            let read = tokio::task::spawn_blocking(move || {
                let read = read(&mut sources);
                (sources, read)
            });
            let (sources, read) = read.await.map_err(io::Error::other)?;
            self.sources = sources;
            let (bytes, has_begun) = read?;
            if !bytes.is_empty() {
                return Ok(Some(bytes.into()));
            }
            if self.otherwise.is_some() && self.needs_console(continues, has_begun) {
                self.sources = self.otherwise.take().into_iter().collect();
                continue;
            }
            if !continues {
                return Ok(None);
            }
            if writer != Some(self.api.consensus.node()) {
                let sources = std::mem::take(&mut self.sources);
                self.sequel = Some(log_sequel::open(&self.api, self.vm, sources, self.wanted).await?);
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep(LOOK) => {}
                () = self.api.stop.cancelled() => {}
            }
        }
    }

    /// The node on which the newest start can still write to this log, or to a copy of it.
    fn writer(&self) -> Option<NodeId> {
        let state = self.api.consensus.replica().state();
        let vm = state.vm(self.vm).filter(|vm| !vm.has_ended())?;
        (vm.node == self.api.consensus.node() || vm.moved_in_this_start().is_some()).then_some(vm.node)
    }

    /// Whether the console has to be shown, now that all recorded output was.
    fn needs_console(&mut self, continues: bool, has_begun: bool) -> bool {
        let state = self.api.consensus.replica().state();
        let Some(vm) = state.vm(self.vm) else { return false };
        if has_begun {
            let failed = |exit: &ExitReason| exit.is_abnormal() || *exit == ExitReason::Reset;
            return !continues && vm.has_ended() && vm.observed.exit.as_ref().is_some_and(failed);
        }
        if vm.observed.guest_ready {
            self.ready_since.get_or_insert_with(Instant::now);
        }
        !continues || self.ready_since.is_some_and(|since| since.elapsed() > BEGIN_TIME)
    }
}

/// The next bytes of the first source that has some, and whether there is anything to read from.
fn read(sources: &mut [Source]) -> io::Result<(Vec<u8>, bool)> {
    let mut has_begun = false;
    for source in sources {
        let bytes = source.read()?;
        if !bytes.is_empty() {
            return Ok((bytes, true));
        }
        has_begun |= source.has_begun()?;
    }
    Ok((vec![], has_begun))
}
