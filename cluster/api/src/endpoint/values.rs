//! The values for the parameters of a path. Their types keep a project apart from the name after it.

use crate::ProjectStr;

/// Values for the parameters of a path: `[project]` or `(project, name)` below `/v1/projects/{project}`, and
/// an array of texts elsewhere.
pub trait PathValues: Send + Sync {
    /// The project, and the other values.
    fn split(&self) -> (Option<&ProjectStr>, &[&str]);

    /// All values in their order.
    fn texts(&self) -> Vec<&str> {
        let (project, others) = self.split();
        project.map(ProjectStr::as_str).into_iter().chain(others.iter().copied()).collect()
    }
}

impl<const N: usize> PathValues for [&str; N] {
    fn split(&self) -> (Option<&ProjectStr>, &[&str]) {
        (None, self)
    }
}

impl PathValues for [&ProjectStr; 1] {
    fn split(&self) -> (Option<&ProjectStr>, &[&str]) {
        let [project] = *self;
        (Some(project), &[])
    }
}

impl PathValues for (&ProjectStr, &str) {
    fn split(&self) -> (Option<&ProjectStr>, &[&str]) {
        (Some(self.0), std::slice::from_ref(&self.1))
    }
}

/// Stands for the paths with `N` parameters.
pub struct Parameters<const N: usize, const IN_PROJECT: bool>;

/// Chooses the values for a kind of path.
pub trait Takes {
    /// Their type.
    type Values<'a>: PathValues;
}

impl<const N: usize> Takes for Parameters<N, false> {
    type Values<'a> = [&'a str; N];
}

impl Takes for Parameters<1, true> {
    type Values<'a> = [&'a ProjectStr; 1];
}

impl Takes for Parameters<2, true> {
    type Values<'a> = (&'a ProjectStr, &'a str);
}

/// Whether the first parameter of a path is a project.
pub(super) const fn is_in_project(path: &str) -> bool {
    matches!(path.as_bytes().first_chunk::<22>(), Some(b"/v1/projects/{project}"))
}
