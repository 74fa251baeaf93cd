//! The user and the job for which a client makes a request. The master and the chunk servers account and queue by them.
//!
//! Like a [trace](crate::trace), the current actor is thread-local, and [`crate::trace::carry`] attaches it to a task. It decides
//! only when a request is served, never whether it is permitted.

use std::cell::Cell;

use serde::{Deserialize, Serialize};

use crate::header::{Flags, Words};
use crate::units::Micros;

/// The bit of `word3` for [`Sender::is_urgent`]. The lower bits hold the job.
const URGENT: u32 = 1 << 31;
/// The position in a READ's flags of the seven bits that tell its users apart.
const READER_SHIFT: u16 = 9;
const READER_CLASSES: u32 = 127;

/// A hash of a job's name, or 0 for none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct JobTag(u32);

impl JobTag {
    #[must_use]
    pub fn of(name: &str) -> JobTag {
        JobTag((crate::checksum::crc32c(name.as_bytes()).0 & !URGENT).max(1))
    }
}

/// The default is a client's own work, or that of a caller who is not known.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Actor {
    pub uid: Option<u32>,
    pub job: JobTag,
}

thread_local! {
    static CURRENT: Cell<Actor> = const { Cell::new(Actor { uid: None, job: JobTag(0) }) };
    /// `None` outside [`crate::trace::carry`].
    static VIA: Cell<Option<Via>> = const { Cell::new(None) };
}

/// What a gateway's caller has authenticated with, such as `key:ID`. Only the audit log and events use it. The default is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Via([u8; 32]);

impl Via {
    /// Keeps as much of the name as fits.
    #[must_use]
    pub fn new(name: &[u8]) -> Via {
        Via(std::array::from_fn(|at| name.get(at).copied().unwrap_or(0)))
    }

    #[must_use]
    pub fn current() -> Via {
        VIA.get().unwrap_or_default()
    }

    /// Names the later requests of the future that [`crate::trace::carry`] is polling, and of those that it carries in turn.
    /// Does nothing in any other future.
    pub fn assume(name: &str) {
        VIA.set(VIA.get().map(|_| Via::new(name.as_bytes())));
    }

    /// Runs `poll` under this name, and keeps the one that it assumes.
    pub(crate) fn during<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        struct Restore(Option<Via>);
        impl Drop for Restore {
            fn drop(&mut self) {
                VIA.set(self.0);
            }
        }
        let (_outer, result) = (Restore(VIA.replace(Some(*self))), poll());
        *self = Via::current();
        result
    }

    #[must_use]
    pub fn name(&self) -> Option<std::borrow::Cow<'_, str>> {
        self.0.split(|byte| *byte == 0).next().filter(|name| !name.is_empty()).map(String::from_utf8_lossy)
    }
}

/// A guard that restores the thread's previous actor when it is dropped.
#[must_use]
#[derive(Debug)]
pub struct Entered(Actor);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0);
    }
}

impl Actor {
    /// Returns a user without a job.
    #[must_use]
    pub fn user(uid: u32) -> Actor {
        Actor { uid: Some(uid), job: JobTag::default() }
    }

    #[must_use]
    pub fn current() -> Actor {
        CURRENT.get()
    }

    /// Makes this the thread's current actor until the guard is dropped.
    pub fn enter(self) -> Entered {
        Entered(CURRENT.replace(self))
    }

    /// Returns the flags that name this user in a READ. User IDs that differ by a multiple of 127
    /// share a disk's queue.
    #[must_use]
    pub fn reader_flags(self) -> Flags {
        let class = self.uid.map_or(0, |uid| uid % READER_CLASSES + 1);
        Flags(u16::try_from(class).unwrap_or(0) << READER_SHIFT)
    }
}

/// Returns the class of users in a READ's flags, if it names one.
#[must_use]
pub fn reader_class(flags: Flags) -> Option<u16> {
    Some(flags.0 >> READER_SHIFT).filter(|class| *class != 0)
}

/// The last two users of a queue, the latest first, each with the time of its last use.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentUsers([Option<(u32, Micros)>; 2]);

impl RecentUsers {
    /// Records a use by this actor, if it has a user.
    pub fn note(&mut self, actor: Actor, now: Micros) {
        let Some(uid) = actor.uid else { return };
        if self.0[0].is_some_and(|(last, _)| last != uid) {
            self.0.swap(0, 1);
        }
        self.0[0] = Some((uid, now));
    }

    /// Returns whether two users have used the queue in the last `window_ms`.
    #[must_use]
    pub fn are_several(&self, now: Micros, window_ms: u64) -> bool {
        self.0[1].is_some_and(|(_, last)| now.ms_since(last) < window_ms)
    }
}

/// What the header of a request to the master says about its origin. The default is that of a tool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sender {
    pub actor: Actor,
    /// A recall or another user may wait for the request, so it must not wait for its actor's turn or limit.
    pub is_urgent: bool,
}

impl Sender {
    /// Returns the sender of a request that this thread makes. A client's own work is urgent.
    #[must_use]
    pub fn current() -> Sender {
        let actor = Actor::current();
        Sender { actor, is_urgent: actor.uid.is_none() }
    }

    #[must_use]
    pub fn from_words(words: &Words) -> Sender {
        let actor = Actor { uid: words.word2.checked_sub(1), job: JobTag(words.word3 & !URGENT) };
        Sender { actor, is_urgent: words.word3 & URGENT != 0 }
    }

    /// Returns header words with only the two that name the sender.
    #[must_use]
    pub fn to_words(self) -> Words {
        let word2 = self.actor.uid.map_or(0, |uid| uid.wrapping_add(1));
        Words { word2, word3: self.actor.job.0 | if self.is_urgent { URGENT } else { 0 }, ..Words::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_survives_the_header() {
        let job = JobTag::of("slurm:1");
        for uid in [None, Some(0), Some(u32::MAX - 1)] {
            for is_urgent in [false, true] {
                let sender = Sender { actor: Actor { uid, job }, is_urgent };
                assert_eq!(Sender::from_words(&sender.to_words()), sender);
            }
        }
        assert_eq!(Sender::from_words(&Words::default()), Sender::default());
    }

    #[tokio::test]
    async fn assumed_name_stays_with_its_future() {
        let request = |name: &'static str| {
            crate::trace::carry(async move {
                Via::assume(name);
                tokio::task::yield_now().await;
                tokio::spawn(crate::trace::carry(async { Via::current() })).await.unwrap()
            })
        };
        assert_eq!(tokio::join!(request("a"), request("b")), (Via::new(b"a"), Via::new(b"b")));
        Via::assume("c");
        assert_eq!(Via::current().name(), None);
    }

    #[test]
    fn users_are_several_until_the_earlier_one_leaves_the_window() {
        let (mut users, at) = (RecentUsers::default(), |ms| Micros(0).plus_ms(ms));
        [Actor::user(1), Actor::default(), Actor::user(1)].into_iter().for_each(|it| users.note(it, at(0)));
        assert!(!users.are_several(at(0), 10));
        [5, 9].into_iter().for_each(|ms| users.note(Actor::user(2), at(ms)));
        assert_eq!([9, 10].map(|ms| users.are_several(at(ms), 10)), [true, false]);
    }

    #[test]
    fn reader_flags_leave_the_other_flags_alone() {
        assert_eq!(reader_class(Actor::default().reader_flags().with(Flags(0x01ff))), None);
        for (uid, class) in [(0, 1), (126, 127), (127, 1)] {
            let flags = Actor::user(uid).reader_flags();
            assert_eq!((reader_class(flags), flags.0 & 0x01ff), (Some(class), 0));
        }
    }
}
