//! Tables of jobs: requests that are answered when several operations have finished.

use std::collections::BTreeMap;

/// Identifies a job within its table. Later jobs have higher ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct JobId(u64);

/// The jobs of one kind.
#[derive(Debug)]
pub(crate) struct Jobs<T> {
    last: u64,
    jobs: BTreeMap<JobId, T>,
}

impl<T> Default for Jobs<T> {
    fn default() -> Self {
        Jobs { last: 0, jobs: BTreeMap::new() }
    }
}

impl<T> Jobs<T> {
    pub(crate) fn add(&mut self, job: T) -> JobId {
        self.last += 1;
        let id = JobId(self.last);
        self.jobs.insert(id, job);
        id
    }

    pub(crate) fn get_mut(&mut self, id: JobId) -> Option<&mut T> {
        self.jobs.get_mut(&id)
    }

    /// Returns a job that has no deadline, and so lasts until all its operations have reported.
    #[track_caller]
    pub(crate) fn awaiting(&mut self, id: JobId) -> &mut T {
        self.get_mut(id).expect("a job was answered before all its operations had reported")
    }

    pub(crate) fn remove(&mut self, id: JobId) -> Option<T> {
        self.jobs.remove(&id)
    }

    /// Removes a job, if it still exists and is done.
    pub(crate) fn remove_if(&mut self, id: JobId, is_done: impl FnOnce(&T) -> bool) -> Option<T> {
        if is_done(self.jobs.get(&id)?) { self.remove(id) } else { None }
    }

    /// Like [`Jobs::remove_if`], for a job that must still be [awaiting](Jobs::awaiting) its operations.
    #[track_caller]
    pub(crate) fn finish_if(&mut self, id: JobId, is_done: impl FnOnce(&T) -> bool) -> Option<T> {
        if is_done(self.awaiting(id)) { self.remove(id) } else { None }
    }

    /// Returns the jobs that match, oldest first.
    pub(crate) fn matching(&self, matches: impl Fn(&T) -> bool) -> Vec<JobId> {
        self.jobs.iter().filter(|(_, job)| matches(job)).map(|(id, _)| *id).collect()
    }
}
