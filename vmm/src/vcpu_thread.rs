//! The threads of vCPUs. Each applies its seccomp filter while the main thread still builds the VM.

use std::io;
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};

use blixard_util::locks::ignore_poison;

use crate::sandbox::{self, SandboxError};

/// Stack of a vCPU thread in bytes; only what is used takes memory.
const STACK: usize = 128 << 10;

/// Work for the thread. It gets the reason if the thread lacks its filter.
type Job = Box<dyn FnOnce(Option<&SandboxError>) + Send>;

/// A thread that waits for its vCPU. It inherits the signal mask.
pub struct WaitingThread {
    handle: JoinHandle<()>,
    next: Arc<Pending<Job>>,
}

impl WaitingThread {
    /// Starts the thread of vCPU `index`, which runs `first` before it applies its filter. With `log_only`,
    /// the filter only logs forbidden calls.
    ///
    /// # Errors
    /// The host refuses the thread.
    pub fn start(index: u8, log_only: bool, first: Box<dyn FnOnce() + Send>) -> io::Result<Self> {
        let next = Pending::<Job>::new();
        let jobs = Arc::clone(&next);
        let run = move || {
            first();
            let refusal = sandbox::enter_vcpu(log_only).err();
            loop {
                jobs.take()(refusal.as_ref());
            }
        };
        let handle = thread::Builder::new().name(format!("vcpu{index}")).stack_size(STACK).spawn(run)?;
        Ok(Self { handle, next })
    }

    /// Runs `work` on the thread, and waits for it. Before Linux 6.13, `KVM_RUN` waits for an RCU grace
    /// period when another thread has called it before.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let result = Pending::new();
        let done = Arc::clone(&result);
        self.next.put(Box::new(move |_| done.put(work())));
        result.take()
    }

    /// Gives the thread its last job.
    pub fn resume(self, job: Job) -> JoinHandle<()> {
        self.next.put(job);
        self.handle
    }
}

/// Passes one value at a time to another thread. The channels of `std` call `sched_yield`, which the sandbox
/// forbids.
pub struct Pending<T>(Mutex<Option<T>>, Condvar);

impl<T> Pending<T> {
    /// Without a value.
    pub fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(None), Condvar::new()))
    }

    /// Provides the value.
    pub fn put(&self, value: T) {
        *ignore_poison(self.0.lock()) = Some(value);
        self.1.notify_one();
    }

    /// Waits for the value.
    pub fn take(&self) -> T {
        let mut slot = ignore_poison(self.0.lock());
        loop {
            match slot.take() {
                Some(value) => return value,
                None => slot = ignore_poison(self.1.wait(slot)),
            }
        }
    }
}
