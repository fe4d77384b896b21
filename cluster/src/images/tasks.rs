//! Lets callers that want the same thing wait for one task. It ends when the last of them has gone.

use std::sync::{Arc, Mutex, Weak};

use blixard_api::image::PullProgress;
use blixard_util::locks::ignore_poison;
use tokio::task::AbortHandle;

use crate::watch;

/// Tasks by what they make. A result is shared for as long as a caller holds on to it, an error only with
/// those that waited for it.
pub struct Tasks<K, V, E>(Mutex<Known<K, V, E>>);

type Known<K, V, E> = Vec<(K, Weak<Task<V, E>>)>;
type End<V, E> = Option<Result<V, E>>;

struct Task<V, E> {
    progress: watch::Receiver<PullProgress>,
    end: watch::Receiver<End<V, E>>,
    abort: AbortHandle,
}

impl<V, E> Drop for Task<V, E> {
    fn drop(&mut self) {
        self.abort.abort();
    }
}

/// One caller that waits for a task.
pub struct Waiter<V, E> {
    /// Keeps the task running and its result shared.
    _task: Arc<Task<V, E>>,
    progress: watch::Receiver<PullProgress>,
    end: watch::Receiver<End<V, E>>,
}

impl<K, V, E> Default for Tasks<K, V, E> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: PartialEq, V, E> Tasks<K, V, E>
where
    V: Clone + Send + Sync + 'static,
    E: Clone + Send + Sync + 'static,
{
    /// Joins the task with this key, or starts it. The task reports its progress to the given sender.
    pub fn join<F>(&self, key: K, start: impl FnOnce(watch::Sender<PullProgress>) -> F) -> Waiter<V, E>
    where
        F: Future<Output = Result<V, E>> + Send + 'static,
    {
        let mut tasks = ignore_poison(self.0.lock());
        let known = tasks.iter().find(|(known, _)| *known == key).and_then(|(_, task)| task.upgrade());
        let known = known.filter(|task| !matches!(&*task.end.borrow(), Some(Err(_))));
        let task = known.unwrap_or_else(|| {
            let (progress, end) = (watch::Sender::new(PullProgress::default()), watch::Sender::new(None));
            let (seen, ended) = (progress.subscribe(), end.subscribe());
            let work = start(progress);
            let running = tokio::spawn(async move {
                let made = work.await;
                end.send_replace(Some(made));
            });
            let task = Arc::new(Task { progress: seen, end: ended, abort: running.abort_handle() });
            tasks.retain(|(known, task)| *known != key && task.strong_count() > 0);
            tasks.push((key, Arc::downgrade(&task)));
            task
        });
        Waiter { progress: task.progress.clone(), end: task.end.clone(), _task: task }
    }

    /// The progress of each task that is running.
    pub fn progress(&self) -> Vec<PullProgress> {
        let tasks = ignore_poison(self.0.lock());
        let running =
            tasks.iter().filter_map(|(_, task)| task.upgrade()).filter(|it| it.end.borrow().is_none());
        running.map(|task| *task.progress.borrow()).collect()
    }
}

impl<V: Clone, E: Clone> Waiter<V, E> {
    /// Waits for the result, and passes on the task's progress meanwhile. Returns `None` if the task was
    /// ended from outside.
    pub async fn end(&mut self, progress: impl Fn(PullProgress)) -> Option<Result<V, E>> {
        loop {
            tokio::select! {
                biased;
                ended = self.end.wait_for(Option::is_some) => {
                    return ended.ok().and_then(|()| self.end.borrow().clone());
                }
                Ok(()) = self.progress.changed() => {
                    let now = *self.progress.borrow();
                    progress(now);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::oneshot;

    use super::*;

    type Numbers = Tasks<&'static str, usize, usize>;

    #[tokio::test]
    async fn concurrent_callers_share_a_task_and_a_later_caller_retries_a_failed_one() {
        let (tasks, count) = (Numbers::default(), Arc::new(AtomicUsize::new(0)));
        let start = |fails: bool| {
            let count = Arc::clone(&count);
            move |progress: watch::Sender<PullProgress>| async move {
                progress.send_modify(|now| now.total_bytes = 7);
                let number = count.fetch_add(1, Ordering::SeqCst);
                tokio::task::yield_now().await;
                if fails { Err(number) } else { Ok(number) }
            }
        };
        let mut callers = [tasks.join("a", start(true)), tasks.join("a", start(true))];
        for caller in &mut callers {
            assert_eq!(caller.end(|now| assert_eq!(now.total_bytes, 7)).await, Some(Err(0)));
        }
        let mut later = tasks.join("a", start(false));
        assert_eq!(later.end(|_| ()).await, Some(Ok(1)));
        assert_eq!(tasks.join("a", start(false)).end(|_| ()).await, Some(Ok(1)));
        assert_eq!(tasks.join("b", start(false)).end(|_| ()).await, Some(Ok(2)));
        drop(later);
        assert_eq!(tasks.join("a", start(false)).end(|_| ()).await, Some(Ok(3)));
    }

    #[tokio::test]
    async fn a_shared_task_is_cancelled_when_its_last_caller_leaves() {
        let (tasks, (runs, mut ended)) = (Numbers::default(), oneshot::channel::<()>());
        let first = tasks.join("a", |_| async move {
            let _runs = runs;
            std::future::pending().await
        });
        let second = tasks.join("a", |_| std::future::ready(Ok(0)));
        drop(first);
        tokio::task::yield_now().await;
        assert_eq!(ended.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        drop(second);
        assert!(ended.await.is_err());
    }
}
