//! Tracks the objects that running tasks use. An entry ends with its guard, however the task ends.

use std::sync::Arc;

use parking_lot::Mutex;

/// A multiset of names. The number of running operations bounds its size.
#[derive(Clone, Default)]
pub(crate) struct Registry(Arc<Mutex<Vec<String>>>);

/// Removes its name when dropped.
#[must_use]
pub(crate) struct Guard(Registry, String);

impl Registry {
    /// Adds a name, which other tasks may hold too.
    pub(crate) fn share(&self, name: &str) -> Guard {
        self.0.lock().push(name.to_owned());
        Guard(self.clone(), name.to_owned())
    }

    /// Adds a name unless it is present.
    pub(crate) fn claim(&self, name: &str) -> Option<Guard> {
        let mut names = self.0.lock();
        names.iter().all(|held| held != name).then(|| {
            names.push(name.to_owned());
            Guard(self.clone(), name.to_owned())
        })
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.lock().iter().any(|held| held == name)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut names = self.0.0.lock();
        let at = names.iter().position(|held| *held == self.1).expect("a guard's name is registered");
        names.swap_remove(at);
    }
}
