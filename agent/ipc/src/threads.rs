//! Threads that serve one connection after another. Each call has its own connection, and a new thread for it
//! would cost more than most requests.

use std::io;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// Most threads that wait for work.
const IDLE_MAX: usize = 4;

type Job = Box<dyn FnOnce() + Send>;
type Idle = Mutex<Vec<Sender<Job>>>;

/// Runs each job at once, on a waiting thread or on a new one. Waiting threads end when this is dropped.
#[derive(Debug)]
pub struct Threads {
    name: &'static str,
    idle: Arc<Idle>,
}

impl Threads {
    /// Creates a pool whose threads get this name.
    pub fn new(name: &'static str) -> Self {
        Self { name, idle: Arc::default() }
    }

    /// Begins a job.
    ///
    /// # Errors
    /// No thread waits, and none can be started.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let waiting = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        if let Some(thread) = waiting {
            return thread.send(Box::new(job)).map_err(|_| io::Error::other("a waiting thread has ended"));
        }
        let idle = Arc::downgrade(&self.idle);
        let work = move || {
            job();
            std::iter::from_fn(|| next_job(&idle)).for_each(|job| job());
        };
        std::thread::Builder::new().name(self.name.into()).spawn(work).map(drop)
    }
}

/// Waits for another job, unless enough threads do.
fn next_job(idle: &Weak<Idle>) -> Option<Job> {
    let (sender, jobs) = channel();
    {
        let idle = idle.upgrade()?;
        let mut idle = idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() >= IDLE_MAX {
            return None;
        }
        idle.push(sender);
    }
    jobs.recv().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;
    use std::thread;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn jobs_never_wait_for_each_other_and_later_ones_reuse_their_threads() {
        let (threads, (done, ids)) = (Threads::new("test"), channel());
        let at_once = |count: usize| {
            let barrier = Arc::new(Barrier::new(count));
            for _ in 0..count {
                let (barrier, done) = (Arc::clone(&barrier), done.clone());
                let job = move || {
                    barrier.wait();
                    done.send(thread::current().id()).unwrap();
                };
                threads.run(job).unwrap();
            }
            ids.iter().take(count).collect::<HashSet<_>>()
        };
        let first = at_once(3 * IDLE_MAX);
        let deadline = Instant::now() + Duration::from_secs(60);
        while threads.idle.lock().unwrap().len() < IDLE_MAX {
            assert!(Instant::now() < deadline, "too few threads wait");
            thread::yield_now();
        }
        assert_eq!(threads.idle.lock().unwrap().len(), IDLE_MAX);
        assert!(at_once(IDLE_MAX).is_subset(&first));
    }
}
