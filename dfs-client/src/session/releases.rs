//! Lazy releases: the closed handles of new files, which travel with the next commit or batch of changes.
//!
//! Invariant: a handle stays listed until a reply shows that the master has closed it. A request that fails or waits therefore
//! delays no release beyond its deadline, and hides none from a recall.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::units::Micros;

use super::Session;

/// How long a release waits for another request. Closes that are further apart do not wait for one.
const LAZY_MS: u64 = 100;
/// One request carries all listed handles, and none leaves the list during an outage.
const LISTED_MAX: usize = 4096;

#[derive(Debug)]
struct Lazy {
    handle: (Ino, Handle),
    due: Micros,
    is_carried: bool,
}

#[derive(Debug, Default)]
pub(super) struct LazyReleases {
    /// Oldest first.
    list: Vec<Lazy>,
    /// A close before this time continues a burst.
    burst_until: Micros,
    /// The master of the last link closes the handles that a request carries.
    pub(super) are_taken: bool,
}

impl Session {
    /// Lists a closed handle if another request is likely to follow. Returns how many are then listed.
    pub(crate) fn release_lazily(&self, handle: (Ino, Handle), now: Micros) -> Option<usize> {
        let (mut releases, due) = (self.releases.lock(), now.plus_ms(LAZY_MS));
        let is_in_burst = now < std::mem::replace(&mut releases.burst_until, due);
        (is_in_burst && releases.are_taken && releases.list.len() < LISTED_MAX).then(|| {
            releases.list.push(Lazy { handle, due, is_carried: false });
            releases.list.len()
        })
    }

    /// Returns the handles for a request to carry. [`Session::note_released`] must follow if it succeeds.
    pub(crate) fn carry_releases(&self) -> Vec<(Ino, Handle)> {
        let mut releases = self.releases.lock();
        // The next master may ignore them. Its resume closes only the handles that were closed before this link ended.
        if releases.list.is_empty() || !releases.are_taken || self.view().link.is_none() {
            return Vec::new();
        }
        let carry = |lazy: &mut Lazy| (!std::mem::replace(&mut lazy.is_carried, true)).then_some(lazy.handle);
        releases.list.iter_mut().filter_map(carry).collect()
    }

    /// Removes the handles that one request has carried.
    pub(crate) fn note_released(&self, carried: &[(Ino, Handle)]) {
        let mut carried = carried.to_vec();
        carried.sort_unstable();
        self.releases.lock().list.retain(|lazy| carried.binary_search(&lazy.handle).is_err());
    }

    /// Returns when the oldest handle needs a request of its own.
    pub(crate) fn releases_due(&self) -> Option<Micros> {
        self.releases.lock().list.first().map(|lazy| lazy.due)
    }

    /// Removes the handles of one inode, or all. The caller must report them.
    pub(crate) fn take_releases(&self, of: Option<Ino>) -> Vec<(Ino, Handle)> {
        let is_wanted = |lazy: &mut Lazy| of.is_none_or(|ino| ino == lazy.handle.0);
        self.releases.lock().list.extract_if(.., is_wanted).map(|lazy| lazy.handle).collect()
    }
}
