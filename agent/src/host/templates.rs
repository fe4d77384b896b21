//! The templates of this host, and which ones are wanted. No function here waits for a template or does I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;

use crate::config::Config;
use crate::shape::Shape;
use crate::template_files::Template;

/// How long a template must be unused before another one may take its place. A host whose VMs have more
/// shapes than it may have templates would otherwise make them again and again.
const IDLE_MIN: Duration = Duration::from_secs(600);
/// First and longest pause before a template that did not work is made again.
const RETRY: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(24 * 3600));
/// A failure no longer lengthens the pause if this much time passes after its pause without another one.
const FORGOTTEN: Duration = Duration::from_secs(3600);
/// Most shapes that wait for their template, and most whose failures are remembered.
const SHAPES_MAX: usize = 64;
/// At most one of this many places holds the template of an image.
const IMAGE_SHARE: usize = 4;

/// How many templates a host may have, and how much disk space they may take together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TemplateLimits {
    /// Number of templates; 0 turns warm starts off.
    pub count: usize,
    /// Disk space in bytes.
    pub bytes: u64,
}

impl TemplateLimits {
    /// The limits in these settings.
    pub fn of(config: &Config) -> Self {
        Self { count: config.templates.into(), bytes: u64::from(config.templates_mib) << 20 }
    }
}

/// Work for the thread that makes templates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Task {
    /// Make the template for this shape.
    Make(Shape),
    /// Compare its files with their checksum.
    Verify(Shape),
    /// Store the shapes that VMs have used, and make a template that recent VMs would need now.
    LookAhead,
}

impl Task {
    /// The shape, if this makes the template of an image.
    fn of_image(&self) -> Option<&Shape> {
        if let Self::Make(shape) = self { shape.image.as_ref().map(|_| shape) } else { None }
    }
}

/// What `doctor` says about the templates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TemplateStatus {
    /// The limits allow none.
    Off,
    /// A task waits or runs.
    Busy,
    /// The template that was last asked for does not fit.
    Full,
    /// A template has failed lately, for this reason.
    Failed(String),
    /// There are this many.
    Ready(usize),
}

/// The templates.
#[derive(Debug)]
pub struct Templates {
    shelf: Mutex<Shelf>,
    task_added: Condvar,
}

#[derive(Debug, Default)]
struct Shelf {
    limits: TemplateLimits,
    /// Each template with the time of its last use; `None` if no VM has asked for it.
    ready: BTreeMap<Shape, (Arc<Template>, Option<Instant>)>,
    /// The shapes that VMs have asked for since [`Templates::take_used`].
    used: BTreeSet<Shape>,
    /// The shapes with an image that have started warm without a template of their own, the newest last.
    seen: VecDeque<Shape>,
    tasks: VecDeque<Task>,
    /// When a template last failed, how long to wait after that, and the reason.
    failed: BTreeMap<Shape, (Instant, Duration, String)>,
    /// The thread has taken a task, and has not asked for the next one.
    is_working: bool,
    /// The template that was last asked for did not fit.
    is_full: bool,
}

impl Templates {
    /// No templates yet.
    pub fn new(limits: TemplateLimits) -> Self {
        Self { shelf: Mutex::new(Shelf { limits, ..Shelf::default() }), task_added: Condvar::new() }
    }

    /// Changes the limits. Removes templates until the others fit: first those of images, then those that
    /// were unused for longest.
    pub fn set_limits(&self, limits: TemplateLimits) {
        let mut shelf = self.shelf();
        shelf.is_full &= shelf.limits == limits;
        shelf.limits = limits;
        let mut removed = vec![];
        while shelf.ready.len() > limits.count || shelf.bytes() > limits.bytes {
            let oldest = shelf.ready.iter().min_by_key(|(shape, (_, used))| (shape.image.is_none(), *used));
            let Some(shape) = oldest.map(|(shape, _)| shape.clone()) else { break };
            removed.push(shelf.ready.remove(&shape));
        }
        // Release the lock first, so that no start waits while the files are closed.
        drop(shelf);
        drop(removed);
    }

    fn shelf(&self) -> MutexGuard<'_, Shelf> {
        ignore_poison(self.shelf.lock())
    }

    /// The template for a shape, to start a VM from it. If there is none, it is asked for.
    pub fn take(&self, shape: &Shape, now: Instant) -> Option<Arc<Template>> {
        let mut shelf = self.shelf();
        if shelf.limits.count > 0 && shelf.used.len() < SHAPES_MAX && !shelf.used.contains(shape) {
            shelf.used.insert(shape.clone());
        }
        if let Some((template, used)) = shelf.ready.get_mut(shape) {
            *used = Some(now);
            return Some(Arc::clone(template));
        }
        drop(shelf);
        self.add_task(Task::Make(shape.clone()));
        None
    }

    /// The template for a shape with an image, to start a VM from it. The second VM that lacks it asks for
    /// it.
    pub fn take_for_image(&self, shape: &Shape, now: Instant) -> Option<Arc<Template>> {
        let mut shelf = self.shelf();
        if let Some((template, used)) = shelf.ready.get_mut(shape) {
            *used = Some(now);
            return Some(Arc::clone(template));
        }
        if !shelf.seen.contains(shape) {
            if shelf.seen.len() >= SHAPES_MAX {
                shelf.seen.pop_front();
            }
            shelf.seen.push_back(shape.clone());
        } else if shelf.displaced(shape, shape.template_bytes(), now).is_some() {
            drop(shelf);
            self.add_task(Task::Make(shape.clone()));
        }
        None
    }

    /// The shapes that VMs have asked for since the last call.
    pub fn take_used(&self) -> BTreeSet<Shape> {
        std::mem::take(&mut self.shelf().used)
    }

    /// Whether a shape lacks a template, and one would fit without displacing those of `others`.
    pub fn has_room_beside(&self, others: &[Shape], shape: &Shape, now: Instant) -> bool {
        let shelf = self.shelf();
        let displaced = shelf.displaced(shape, shape.template_bytes(), now);
        !shelf.ready.contains_key(shape)
            && displaced.is_some_and(|all| !all.iter().any(|it| others.contains(it)))
    }

    /// The template for a shape, if there is one.
    pub fn get(&self, shape: &Shape) -> Option<Arc<Template>> {
        self.shelf().ready.get(shape).map(|(template, _)| Arc::clone(template))
    }

    /// Adds a task, unless it is already there or has no room.
    pub fn add_task(&self, task: Task) {
        let mut shelf = self.shelf();
        if shelf.limits.count > 0 && shelf.has_room_for(&task) && !shelf.tasks.contains(&task) {
            shelf.tasks.push_back(task);
            self.task_added.notify_one();
        }
    }

    /// Waits for the next task.
    pub fn next_task(&self) -> Task {
        let mut shelf = self.shelf();
        loop {
            shelf.is_working = !shelf.tasks.is_empty();
            // VMs that boot gain more from a template than those that start warm already.
            let next = shelf.tasks.iter().position(|task| task.of_image().is_none()).unwrap_or(0);
            match shelf.tasks.remove(next) {
                Some(task) => return task,
                None => shelf = ignore_poison(self.task_added.wait(shelf)),
            }
        }
    }

    /// Whether a template of at most this many bytes should be made for a shape now.
    pub fn wants(&self, shape: &Shape, bytes: u64, now: Instant) -> bool {
        let mut shelf = self.shelf();
        let rests = shelf.failed.get(shape).is_some_and(|(at, pause, _)| now < *at + *pause);
        let is_needed = !rests && !shelf.ready.contains_key(shape);
        let fits = shelf.displaced(shape, bytes, now).is_some();
        if shape.image.is_none() {
            shelf.is_full = is_needed && !fits;
        }
        is_needed && fits
    }

    /// Whether VMs get templates.
    pub fn status(&self, now: Instant) -> TemplateStatus {
        let shelf = self.shelf();
        let lacks = |shape: &Shape| shape.image.is_none() && !shelf.ready.contains_key(shape);
        let failures = shelf.failed.iter().filter(|(shape, _)| lacks(shape));
        let recent = failures.map(|(_, it)| it).filter(|(at, pause, _)| now < *at + *pause + FORGOTTEN);
        match recent.max() {
            _ if shelf.limits.count == 0 || shelf.limits.bytes == 0 => TemplateStatus::Off,
            _ if shelf.is_working || !shelf.tasks.is_empty() => TemplateStatus::Busy,
            _ if shelf.is_full => TemplateStatus::Full,
            Some((.., reason)) => TemplateStatus::Failed(reason.clone()),
            None => TemplateStatus::Ready(shelf.ready.len()),
        }
    }

    /// Adds a template. Those that were unused for longest make room for it; if they cannot, it is dropped.
    /// If no VM has asked for it, it is not `is_used`, and makes room for any other.
    pub fn add(&self, shape: Shape, template: Template, is_used: bool, now: Instant) {
        let mut shelf = self.shelf();
        let Some(displaced) = shelf.displaced(&shape, template.bytes(), now) else { return };
        let removed: Vec<_> = displaced.iter().map(|shape| shelf.ready.remove(shape)).collect();
        shelf.ready.insert(shape, (Arc::new(template), is_used.then_some(now)));
        // Closing their files frees blocks of the disk. No start must wait for that.
        drop(shelf);
        drop(removed);
    }

    /// Removes the template of a shape because it does not work, or notes that it cannot be made. The pause
    /// before the next attempt doubles each time.
    pub fn fail(&self, shape: &Shape, reason: &str, now: Instant) {
        let mut shelf = self.shelf();
        let removed = shelf.ready.remove(shape);
        let pause = match shelf.failed.get(shape) {
            // All VMs that were starting from it report the same failure.
            Some((at, pause, _)) if removed.is_none() && now < *at + *pause => return,
            Some((at, pause, _)) if now < *at + *pause + FORGOTTEN => RETRY.1.min(*pause * 2),
            _ => RETRY.0,
        };
        if shelf.failed.len() >= SHAPES_MAX && !shelf.failed.contains_key(shape) {
            let first = shelf.failed.iter().min_by_key(|(shape, (at, ..))| (shape.image.is_none(), *at));
            if let Some(first) = first.map(|(shape, _)| shape.clone()) {
                shelf.failed.remove(&first);
            }
        }
        shelf.failed.insert(shape.clone(), (now, pause, reason.to_owned()));
        drop(shelf);
    }

    /// Removes the templates of some shapes. Returns whether there were any. Running VMs keep what they have
    /// mapped.
    pub fn remove(&self, goes: impl Fn(&Shape) -> bool) -> bool {
        let removed: Vec<_> = self.shelf().ready.extract_if(.., |shape, _| goes(shape)).collect();
        !removed.is_empty()
    }
}

impl Shelf {
    /// A project can have any number of images. So they get one place for each project, in half of the queue.
    fn has_room_for(&self, task: &Task) -> bool {
        let Some(new) = task.of_image() else { return self.tasks.len() < SHAPES_MAX };
        let mut queued = self.tasks.iter().filter_map(Task::of_image);
        self.tasks.len() < SHAPES_MAX / 2 && queued.all(|shape| shape.project != new.project)
    }

    fn bytes(&self) -> u64 {
        self.ready.values().map(|(template, _)| template.bytes()).sum()
    }

    /// The templates that must go so that one of this many bytes fits; `None` if that is not possible. The
    /// template of an image displaces no other kind, and gives way to that kind at once.
    fn displaced(&self, new: &Shape, bytes: u64, now: Instant) -> Option<Vec<Shape>> {
        let of_images = self.ready.keys().filter(|shape| shape.image.is_some()).count();
        let (count, most) = (self.ready.len(), self.limits.count);
        let mut excess = (count + 1).saturating_sub(most);
        if new.image.is_some() {
            excess = excess.max((of_images + 1).saturating_sub(most / IMAGE_SHARE));
        }
        let may_go = |shape: &Shape, used: &Option<Instant>| match (&new.image, &shape.image) {
            (None, Some(_)) => true,
            (Some(_), None) => false,
            _ => used.is_none_or(|at| now >= at + IDLE_MIN),
        };
        let mut oldest: Vec<_> = self.ready.iter().filter(|(shape, (_, used))| may_go(shape, used)).collect();
        oldest.sort_by_key(|(shape, (_, used))| (shape.image.is_none(), *used));
        let mut total = self.bytes() + bytes;
        let (mut oldest, mut displaced) = (oldest.into_iter(), vec![]);
        while total > self.limits.bytes || displaced.len() < excess {
            let (shape, (template, _)) = oldest.next()?;
            total -= template.bytes();
            displaced.push(shape.clone());
        }
        Some(displaced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shape::tests::{shape, shape_of_image};
    use crate::template_files::tests::template;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn the_status_says_why_a_vm_has_no_template() {
        let (templates, now) = (Templates::new(TemplateLimits::default()), Instant::now());
        assert_eq!(templates.status(now), TemplateStatus::Off);
        templates.set_limits(TemplateLimits { count: 1, bytes: 1 << 30 });
        templates.fail(&shape(64), "no memory", now);
        assert_eq!(templates.status(now), TemplateStatus::Failed("no memory".into()));
        assert_eq!(templates.status(now + 2 * FORGOTTEN), TemplateStatus::Ready(0));
        templates.add(shape(64), template(), true, now);
        assert_eq!(templates.status(now), TemplateStatus::Ready(1));
        assert!(!templates.wants(&shape(128), 1, now));
        assert_eq!(templates.status(now), TemplateStatus::Full);
        templates.take(&shape(128), now);
        templates.next_task();
        assert_eq!(templates.status(now), TemplateStatus::Busy);
    }

    #[test]
    fn only_templates_that_were_unused_for_a_while_make_room_for_others() {
        let bytes = template().bytes();
        for limits in
            [TemplateLimits { count: 2, bytes: 9 * bytes }, TemplateLimits { count: 9, bytes: 2 * bytes }]
        {
            let (templates, begin) = (Templates::new(limits), Instant::now());
            templates.add(shape(64), template(), true, begin);
            templates.add(shape(128), template(), true, begin + MINUTE);
            assert!(!templates.wants(&shape(256), bytes, begin + 9 * MINUTE));
            assert!(templates.take(&shape(64), begin + 9 * MINUTE).is_some());
            let later = begin + 12 * MINUTE;
            assert!(templates.wants(&shape(256), bytes, later));
            templates.add(shape(256), template(), true, later);
            assert_eq!([64, 128, 256].map(|mib| templates.get(&shape(mib)).is_some()), [true, false, true]);
            assert!(!templates.wants(&shape(512), 10 * bytes, later + 99 * MINUTE), "it is too large");
        }
    }

    #[test]
    fn a_template_that_was_made_ahead_makes_room_at_once_but_only_for_a_vm() {
        let (templates, now) = (Templates::new(TemplateLimits { count: 1, bytes: 1 << 30 }), Instant::now());
        let recent = [shape(64), shape(128)];
        assert!(templates.has_room_beside(&recent, &shape(64), now));
        templates.add(shape(64), template(), false, now);
        assert!(!templates.has_room_beside(&recent, &shape(128), now));
        assert!(templates.wants(&shape(128), 1, now));
        templates.take(&shape(64), now).unwrap();
        assert!(!templates.wants(&shape(128), 1, now));
    }

    #[test]
    fn an_image_gets_a_template_when_it_is_used_again_and_never_takes_the_place_of_another_kind() {
        let (templates, now) = (Templates::new(TemplateLimits { count: 4, bytes: 1 << 30 }), Instant::now());
        let [one, two] = [1, 2].map(shape_of_image);
        assert!(templates.take_for_image(&one, now).is_none() && templates.shelf().tasks.is_empty());
        assert!(templates.take_for_image(&one, now).is_none() && templates.take(&shape(64), now).is_none());
        assert_eq!([(); 2].map(|()| templates.next_task()), [shape(64), one.clone()].map(Task::Make));
        templates.add(one.clone(), template(), true, now);
        assert!(templates.take_for_image(&one, now).is_some());
        assert!(!templates.wants(&two, 1, now) && templates.wants(&two, 1, now + IDLE_MIN));
        assert!(!templates.shelf().is_full);
        for mib in [64, 128, 256, 512] {
            assert!(templates.get(&one).is_some());
            templates.add(shape(mib), template(), true, now);
        }
        assert!(templates.get(&one).is_none() && templates.get(&shape(512)).is_some());
        assert!(!templates.wants(&one, 1, now + IDLE_MIN));
    }

    #[test]
    fn lower_limits_remove_the_templates_that_were_unused_for_longest() {
        let bytes = template().bytes();
        let wide = TemplateLimits { count: 9, bytes: 9 * bytes };
        for limits in [TemplateLimits { count: 2, ..wide }, TemplateLimits { bytes: 2 * bytes, ..wide }] {
            let (templates, begin) = (Templates::new(wide), Instant::now());
            for (mib, minutes) in [(64, 1_u32), (128, 0), (256, 2)] {
                templates.add(shape(mib), template(), true, begin + minutes * MINUTE);
            }
            templates.set_limits(limits);
            assert_eq!([64, 128, 256].map(|mib| templates.get(&shape(mib)).is_some()), [true, false, true]);
        }
    }

    #[test]
    fn many_starts_ask_for_a_template_once_and_failures_are_repeated_less_and_less_often() {
        let (templates, begin) = (Templates::new(TemplateLimits { count: 1, bytes: 1 }), Instant::now());
        assert!((0..100).all(|_| templates.take(&shape(64), begin).is_none()));
        assert_eq!(templates.next_task(), Task::Make(shape(64)));
        assert!(templates.shelf().tasks.is_empty());
        let wants = |at| templates.wants(&shape(64), 1, at);
        (0..100).for_each(|_| templates.fail(&shape(64), "", begin));
        assert!(!wants(begin + RETRY.0 / 2) && wants(begin + RETRY.0));
        templates.fail(&shape(64), "", begin + RETRY.0);
        assert!(!wants(begin + 2 * RETRY.0) && wants(begin + 3 * RETRY.0));
        let much_later = begin + 2 * FORGOTTEN;
        templates.fail(&shape(64), "", much_later);
        assert!(wants(much_later + RETRY.0));
    }
}
