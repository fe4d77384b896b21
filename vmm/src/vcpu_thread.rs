//! Starts the threads of vCPUs.

use std::io;
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};

use blixard_util::locks::ignore_poison;

/// Stack of a vCPU thread in bytes; only what is used takes memory.
const STACK: usize = 128 << 10;

type Body = Box<dyn FnOnce() + Send>;

/// Starts the thread of vCPU `index`.
///
/// # Errors
/// The host refuses the thread.
pub fn spawn(index: u8, body: Body) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(format!("vcpu{index}")).stack_size(STACK).spawn(body)
}

/// The thread that has run the first vCPU of a spare, and waits to run it for the VM. Before Linux 6.13,
/// `KVM_RUN` waits for an RCU grace period when another thread calls it.
pub struct WaitingThread {
    handle: JoinHandle<()>,
    body: Arc<Oneshot<Body>>,
}

impl WaitingThread {
    /// Starts the thread, and waits for the result of its first `work`.
    ///
    /// # Errors
    /// The host refuses the thread.
    pub fn start<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<(Self, T)> {
        let (result, body) = (Oneshot::new(), Oneshot::<Body>::new());
        let (done, next) = (Arc::clone(&result), Arc::clone(&body));
        let both = move || {
            done.send(work());
            next.receive()();
        };
        Ok((Self { handle: spawn(0, Box::new(both))?, body }, result.receive()))
    }

    /// Lets the thread continue with `body`.
    pub fn resume(self, body: Body) -> JoinHandle<()> {
        self.body.send(body);
        self.handle
    }
}

/// Passes one value to another thread. The channels of `std` call `sched_yield`, which the sandbox forbids.
struct Oneshot<T>(Mutex<Option<T>>, Condvar);

impl<T> Oneshot<T> {
    fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(None), Condvar::new()))
    }

    fn send(&self, value: T) {
        *ignore_poison(self.0.lock()) = Some(value);
        self.1.notify_one();
    }

    fn receive(&self) -> T {
        let mut slot = ignore_poison(self.0.lock());
        loop {
            match slot.take() {
                Some(value) => return value,
                None => slot = ignore_poison(self.1.wait(slot)),
            }
        }
    }
}
