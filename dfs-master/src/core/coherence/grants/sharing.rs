//! Lets grants follow the use of a file that stays open.
//!
//! - A client that works without a grant gets an *offer* once the file is no longer shared. It then opens the file again.
//! - A *follower* is a handle that asks the master for every read, and depends on no cached size or page. It does not keep a writer
//!   from buffering, because each of its reads makes the writer flush (`fs::size_query`).
//! - An *appender* is a write-only handle that changes data only under the Write grant or the append lock. Appenders pass that grant
//!   among them (`fs::turns`). A lock request recalls it, and it is not issued while another session has a lock.

use dfs_proto::ids::{Handle, Ino, RequestId, SessionId};
use dfs_proto::meta::GrantKind;
use dfs_proto::units::Micros;

use super::{Grants, OpenFile, Waiter};

/// A file must be unshared for this long before an offer. The wait doubles with each grant that is recalled soon after its offer, so
/// grants do not bounce under contention.
const QUIET_MS: u64 = 100;
const DOUBLINGS_MAX: u32 = 6;
/// A grant that lasts less than this has cost more than it gained.
const SHORT_LIVED_MS: u64 = 500;
/// The interval of offers to a client that does not accept them.
const OFFER_EVERY_MS: u64 = 1_000;
/// An appender's open succeeds without a grant if the append lock has stalled for this long. It exceeds a client's delay between retries.
const LOCK_STALL_MS: u64 = 500;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Following {
    No,
    Yes,
    /// Its session has used the file's locks, which the holder of a Write grant would decide alone.
    Never,
}

/// The history of one file's offers.
#[derive(Clone, Debug, Default)]
pub(super) struct Offers {
    /// Since when a grant has been available, without any open.
    quiet_since: Option<Micros>,
    /// The time of the last offer, until a recall.
    last: Option<Micros>,
    /// The sessions that got an offer within [`OFFER_EVERY_MS`] of that.
    sent_to: Vec<SessionId>,
    doublings: u32,
}

impl Offers {
    pub(super) fn note_open(&mut self) {
        self.quiet_since = None;
    }

    pub(super) fn note_recall(&mut self, now: Micros) {
        match self.last.take() {
            Some(last) if now.ms_since(last) < SHORT_LIVED_MS => {
                self.doublings = DOUBLINGS_MAX.min(self.doublings + 1)
            }
            Some(_) => self.doublings = self.doublings.saturating_sub(1),
            None => {}
        }
    }

    fn take_due(&mut self, session: SessionId, now: Micros) -> bool {
        if now.ms_since(*self.quiet_since.get_or_insert(now)) < QUIET_MS << self.doublings {
            return false;
        }
        if self.last.is_none_or(|last| now.ms_since(last) >= OFFER_EVERY_MS) {
            self.sent_to.clear();
        }
        let is_due = !self.sent_to.contains(&session);
        if is_due {
            self.sent_to.push(session);
            self.last = Some(now);
        }
        is_due
    }
}

impl Grants {
    /// Returns whether to offer a grant to a session that has just read or written the file.
    pub(crate) fn take_offer(&mut self, ino: Ino, session: SessionId, now: Micros) -> bool {
        if self.held(ino, session).kind != GrantKind::None || !self.is_open(ino, session, false) {
            return false;
        }
        let is_available =
            self.would_upgrade(ino, session, false) && self.buffering_writer(ino, session).is_none();
        self.inodes.get_mut(&ino).is_some_and(|inode| is_available && inode.offers.take_due(session, now))
    }

    /// Returns whether any session has a follower on the file.
    pub(crate) fn is_followed(&self, ino: Ino) -> bool {
        self.opens_of(ino).any(|open| open.following == Following::Yes)
    }

    /// Returns whether the session has a follower on the file.
    pub(crate) fn follows(&self, ino: Ino, session: SessionId) -> bool {
        self.opens_of(ino).any(|open| open.session == session && open.following == Following::Yes)
    }

    /// Makes a handle a follower. Returns false if it cannot be one.
    pub(crate) fn follow(&mut self, ino: Ino, session: SessionId, handle: Handle) -> bool {
        let open = self.open_file(ino, session, handle);
        let Some(open) = open.filter(|open| !open.write && open.following != Following::Never) else {
            return false;
        };
        if open.following == Following::No
            && let Some(inode) = self.inodes.get_mut(&ino)
        {
            inode
                .groups
                .retain_mut(|(of, handles)| !(*of == open && handles.remove(&handle) && handles.is_empty()));
            inode.add(OpenFile { following: Following::Yes, ..open }, [handle].into());
        }
        true
    }

    /// Makes the session's followers ordinary readers, until their next read as one.
    pub(in crate::core::coherence) fn stop_following(&mut self, ino: Ino, session: SessionId) {
        self.change_following(ino, session, |old| if old == Following::Yes { Following::No } else { old });
    }

    /// Keeps the session's handles from ever being followers.
    pub(in crate::core::coherence) fn forbid_following(&mut self, ino: Ino, session: SessionId) {
        self.change_following(ino, session, |_| Following::Never);
    }

    fn change_following(&mut self, ino: Ino, session: SessionId, change: impl Fn(Following) -> Following) {
        self.change_opens(ino, session, |open| OpenFile { following: change(open.following), ..open });
    }

    /// Queues a session's appender for its turn at the file. The recall that this causes does not delay later offers of a grant.
    pub(in crate::core::coherence) fn add_appender(&mut self, ino: Ino, session: SessionId, now: Micros) {
        self.waiters.insert(Waiter { ino, session, write: true, appends: true }, now);
        self.inodes.get_mut(&ino).into_iter().for_each(|inode| inode.offers.last = None);
    }

    /// Returns the sessions whose appenders wait for their turn.
    pub(crate) fn waiting_appenders(&self, ino: Ino) -> impl Iterator<Item = SessionId> + '_ {
        self.waiters_for(ino).filter(|waiter| waiter.appends && waiter.write).map(|waiter| waiter.session)
    }

    /// Records that the session waits for the end of a turn, to take the append lock.
    pub(in crate::core::coherence) fn add_locker(&mut self, ino: Ino, session: SessionId, now: Micros) {
        self.waiters.insert(Waiter { ino, session, write: false, appends: true }, now);
        self.note_append_lock(ino, now);
    }

    /// Returns the sessions of [`Grants::add_locker`].
    pub(crate) fn waiting_lockers(&self, ino: Ino) -> impl Iterator<Item = SessionId> + '_ {
        self.waiters_for(ino).filter(|waiter| waiter.appends && !waiter.write).map(|waiter| waiter.session)
    }

    pub(in crate::core::coherence) fn note_append_lock(&mut self, ino: Ino, now: Micros) {
        self.inodes.get_mut(&ino).into_iter().for_each(|inode| inode.append_lock_moved = Some(now));
    }

    /// Returns whether appends under the lock are making progress.
    pub(in crate::core::coherence) fn is_append_lock_moving(&self, ino: Ino, now: Micros) -> bool {
        let moved = self.inodes.get(&ino).and_then(|inode| inode.append_lock_moved);
        moved.is_some_and(|at| now.ms_since(at) < LOCK_STALL_MS)
    }

    /// Returns whether no session has a grant, and all writers are appenders.
    pub(in crate::core::coherence) fn is_between_turns(&self, ino: Ino) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| {
            inode.held.is_empty() && inode.opens().all(|open| !open.write || open.appends)
        })
    }

    /// Records the open whose reply brings the Write grant to its holder.
    pub(in crate::core::coherence) fn note_sent(&mut self, ino: Ino, open: RequestId) {
        let mut held = self.inodes.get_mut(&ino).into_iter().flat_map(|inode| &mut inode.held);
        held.find(|held| held.grant.kind == GrantKind::Write)
            .into_iter()
            .for_each(|held| _ = held.sent_with.get_or_insert(open));
    }

    /// Returns the request of [`Grants::note_sent`].
    pub(in crate::core::coherence) fn sent_with(&self, ino: Ino, session: SessionId) -> Option<RequestId> {
        self.held_by(ino, session)?.sent_with
    }

    /// Returns whether the session's grant has been recalled.
    pub(crate) fn is_recalled(&self, ino: Ino, session: SessionId) -> bool {
        self.held_by(ino, session).is_some_and(|held| held.recalled.is_some())
    }
}
