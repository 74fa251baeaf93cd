//! What the kernel knows of inodes: how often it looked each up, what it was last told of it, how many of
//! its descriptors are open, which reads into its pages are under way, and which inodes were changed
//! through this mount a moment ago.
//!
//! Nothing here is true of the file system; it only says what the kernel may believe. Every answer that
//! carries attributes is noted here before it is sent, so that the kernel never knows more than this.

mod lag;

use std::collections::HashMap;
use std::convert::Infallible;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hasher};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dfs_client::{Told as Promised, ToldAttr};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};
use dfs_proto::units::Timespec;
use tokio::sync::mpsc;

use crate::clock;

pub(crate) use lag::{Forced, Lag, Mark};

/// The kernel may believe nothing for longer: a promise's life, and some.
const BELIEF_MAX: Duration = Duration::from_secs(60);

/// How long it is remembered at least when an inode was changed here.
pub(crate) const CHANGE_MEMORY: Duration = Duration::from_secs(2);

/// See the module. One lock, held for map operations only and never together with another.
#[derive(Debug)]
pub(crate) struct Inodes {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// In boxes: a table that grows has room for three times its entries, and moves them all.
    known: HashMap<Ino, Box<Known>, BuildHasherDefault<Neighbours>>,
    /// Changed since `turned`.
    changed: HashMap<Ino, Change>,
    /// Changed in the [`CHANGE_MEMORY`] before.
    changed_before: HashMap<Ino, Change>,
    turned: Instant,
}

/// Puts each run of eight inode numbers side by side in a table, and scatters the runs. A listing goes through numbers that were given
/// out one after the other, and would miss the processor's cache for each. No user chooses them.
#[derive(Default)]
struct Neighbours(u64);

impl Hasher for Neighbours {
    fn write(&mut self, _: &[u8]) {
        unreachable!("an inode number is one u64");
    }

    fn write_u64(&mut self, ino: u64) {
        // The table takes the place from the lowest bits, and tells entries there apart by the highest seven.
        let run = (ino >> 3).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32);
        self.0 = (run << 3) ^ (ino & 7) ^ (ino << 61);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// The last change of an inode through this mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Change {
    /// The cluster knew all of it then.
    Settled(Instant),
    /// Bytes may have been on their way still, or the time of their writing.
    Unsettled,
}

/// Stands for a name in a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct NameHash(u32);

impl NameHash {
    #[allow(clippy::cast_possible_truncation, reason = "any bits of a hash will do")]
    pub(crate) fn of(dir: Ino, name: &[u8]) -> NameHash {
        NameHash(BuildHasherDefault::<DefaultHasher>::new().hash_one((dir, name)) as u32)
    }
}

/// The owner in the kernel's copy of an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Owner {
    #[default]
    Unreported,
    Is(u32),
    /// Replies have named different owners, and a check in the kernel may have used any of them.
    Ambiguous,
}

/// Two kinds of write that overwrite each other when they meet in one file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SharedWrite {
    /// The kernel wrote back a mapped page.
    Mapped = 1,
    /// Another client wrote the file.
    Remote = 2,
}

#[derive(Debug, Default)]
struct Known {
    lookups: u64,
    /// See [`Inodes::removed`].
    generation: u16,
    /// The last that the kernel was told for it.
    name: NameHash,
    /// It had several at some time.
    linked: bool,
    owner: Owner,
    /// Created with O_TMPFILE and not linked yet.
    unnamed: bool,
    /// The kinds of [`SharedWrite`] seen since the file was opened, as bits.
    shared_writes: u8,
    opens: u32,
    /// Those of them that go through the kernel's pages.
    cached_opens: u32,
    /// What, and when.
    told: Option<(Told, Instant)>,
    /// It was told different things a moment ago, and of answers that were under way together it keeps the one that
    /// it took in first: which, is not known here.
    mixed: bool,
    lag: Lag,
    /// All that it was told last of what programs can hold on to without the cluster's knowledge: directories, FIFOs, sockets
    /// and devices.
    held: Option<Box<Attr>>,
    /// Each read under way into the page cache holds a sender; made by the first one.
    reads: Option<(mpsc::Sender<Infallible>, mpsc::Receiver<Infallible>)>,
}

/// What makes attributes differ: every change of an inode moves its ctime, and the kernel caches pages by
/// size and mtime.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Told {
    size: u64,
    mtime: Timespec,
    ctime: Timespec,
}

impl Known {
    fn tell(&mut self, attr: &Attr) {
        let (now, new) = (clock::now(), Told::from(attr));
        self.mixed |= self.told.is_some_and(|(old, at)| old != new && now.duration_since(at) < CHANGE_MEMORY);
        self.told = Some((new, now));
        self.lag.told(attr.size);
        let owner = Owner::Is(attr.uid);
        self.owner = if [Owner::Unreported, owner].contains(&self.owner) { owner } else { Owner::Ambiguous };
        if !matches!(attr.kind, FileKind::File | FileKind::Symlink) {
            self.held = Some(Box::new(*attr));
        }
    }
}

impl From<&Attr> for Told {
    fn from(attr: &Attr) -> Told {
        Told { size: attr.size, mtime: attr.mtime, ctime: attr.ctime }
    }
}

/// A read into the page cache is under way as long as this lives.
#[derive(Debug)]
pub(crate) struct ReadToken(#[expect(dead_code, reason = "its end is what counts")] mpsc::Sender<Infallible>);

/// Resolves once the reads that were under way are over.
#[derive(Debug)]
pub(crate) struct ReadsOver(mpsc::Receiver<Infallible>);

impl ReadsOver {
    /// Waits.
    pub(crate) async fn wait(mut self) {
        // Nothing can be sent; this is the end of the last sender.
        let None = self.0.recv().await;
    }
}

impl Inodes {
    /// Knows nothing.
    pub(crate) fn new() -> Inodes {
        let state = State {
            known: HashMap::default(),
            changed: HashMap::new(),
            changed_before: HashMap::new(),
            turned: clock::now(),
        };
        Inodes { state: Mutex::new(state) }
    }

    /// Records an entry reply, with which the kernel takes a reference and caches `attr`. Returns the inode's generation.
    pub(crate) fn entry(&self, attr: &Attr, name: NameHash) -> u64 {
        let mut state = self.lock();
        let known = state.known.entry(attr.ino).or_default();
        known.lookups += 1;
        known.name = name;
        known.linked |= attr.nlink > 1 && attr.kind != FileKind::Dir;
        known.tell(attr);
        known.generation.into()
    }

    /// Records that the inode lost a name through this mount.
    ///
    /// The kernel marks a removed directory as dead, and keeps it while a process is in it. If the directory comes back from
    /// the trash meanwhile, only a new generation makes the kernel replace the dead inode.
    pub(crate) fn removed(&self, ino: Ino) {
        if let Some(known) = self.lock().known.get_mut(&ino)
            && known.held.as_ref().is_some_and(|attr| attr.kind == FileKind::Dir)
        {
            known.generation = known.generation.wrapping_add(1);
        }
    }

    /// A rename has moved the inode. False if that is not the one that the kernel has under the old name. Of a file
    /// with several links only the last name is known here, so it is taken for the right one.
    pub(crate) fn moved(&self, ino: Ino, from: NameHash, to: NameHash) -> bool {
        self.lock()
            .known
            .get_mut(&ino)
            .is_some_and(|known| std::mem::replace(&mut known.name, to) == from || known.linked)
    }

    /// The last name that the kernel was told for it.
    pub(crate) fn name(&self, ino: Ino) -> Option<NameHash> {
        self.lock().known.get(&ino).map(|known| known.name)
    }

    /// Whether the kernel may have it under another name.
    pub(crate) fn has_other_name(&self, ino: Ino, name: NameHash) -> bool {
        self.lock().known.get(&ino).is_some_and(|known| known.lookups > 0 && known.name != name)
    }

    /// Returns whether the kernel's ownership checks have certainly used the owner in `attr`.
    pub(crate) fn knows_owner(&self, attr: &Attr) -> bool {
        self.lock().known.get(&attr.ino).is_some_and(|known| known.owner == Owner::Is(attr.uid))
    }

    /// Records the reply to a setattr, which the kernel always applies, under the lock that its checks take.
    pub(crate) fn attributes_set(&self, attr: &Attr) {
        if let Some(known) = self.lock().known.get_mut(&attr.ino) {
            known.owner = Owner::Unreported;
            known.tell(attr);
        }
    }

    /// Records whether the file was created with O_TMPFILE and still has no name.
    pub(crate) fn set_unnamed(&self, ino: Ino, unnamed: bool) {
        if let Some(known) = self.lock().known.get_mut(&ino) {
            known.unnamed = unnamed;
        }
    }

    pub(crate) fn is_unnamed(&self, ino: Ino) -> bool {
        self.lock().known.get(&ino).is_some_and(|known| known.unnamed)
    }

    /// Records a write, and warns once per open file when both kinds have occurred.
    pub(crate) fn note_shared_write(&self, ino: Ino, write: SharedWrite) {
        let conflicts =
            self.lock().known.get_mut(&ino).filter(|known| known.opens > 0).is_some_and(|known| {
                let before = known.shared_writes;
                known.shared_writes |= write as u8;
                before != 0 && before != known.shared_writes
            });
        if conflicts {
            log::warn!(ino:%;
                "a file is written through a shared mapping (mmap) here while another mount also writes it: mapped pages \
                 are not coherent across mounts, so updates can be lost; use the file from one mount (SQLite: do not use \
                 WAL mode); 'find MOUNTPOINT -inum {ino}' shows its name");
        }
    }

    /// Attributes are about to be answered.
    pub(crate) fn attributes(&self, attr: &Attr) {
        // Not noted for the root, which is never looked up and never opened as a file.
        if let Some(known) = self.lock().known.get_mut(&attr.ino) {
            known.tell(attr);
        }
    }

    /// The kernel is about to be made to ask again, also for answers that it has not taken in yet.
    pub(crate) fn forgets_attributes(&self, ino: Ino) {
        if let Some(known) = self.lock().known.get_mut(&ino) {
            (known.told, known.mixed) = (None, false);
            known.lag.forgets_attributes();
        }
    }

    /// Looks at how far the kernel is behind a file, or notes it; nothing of one that it does not know.
    pub(crate) fn lag<T: Default>(&self, ino: Ino, with: impl FnOnce(&mut Lag) -> T) -> T {
        self.lock().known.get_mut(&ino).map(|known| with(&mut known.lag)).unwrap_or_default()
    }

    /// Whether the kernel was told of the inode and has not given it back.
    pub(crate) fn is_known(&self, ino: Ino) -> bool {
        self.lock().known.get(&ino).is_some_and(|known| known.lookups > 0)
    }

    /// Returns whether the kernel has a descriptor of the file.
    pub(crate) fn is_open(&self, ino: Ino) -> bool {
        self.lock().known.get(&ino).is_some_and(|known| known.opens > 0)
    }

    /// What the kernel may believe attributes of, but for the root.
    pub(crate) fn told_lately(&self) -> Vec<Ino> {
        let (state, now) = (self.lock(), clock::now());
        let lately = |known: &Known| {
            known.mixed || known.told.is_some_and(|(_, at)| now.duration_since(at) < BELIEF_MAX)
        };
        state.known.iter().filter(|(_, known)| lately(known)).map(|(ino, _)| *ino).collect()
    }

    /// The kernel gives references back.
    pub(crate) fn forget(&self, ino: Ino, lookups: u64) {
        let mut state = self.lock();
        if let Some(known) = state.known.get_mut(&ino) {
            known.lookups = known.lookups.saturating_sub(lookups);
            state.drop_if_unused(ino);
        }
    }

    /// A descriptor is about to be answered. `cached`: it goes through the kernel's pages.
    pub(crate) fn opened(&self, ino: Ino, cached: bool) {
        let mut state = self.lock();
        let known = state.known.entry(ino).or_default();
        known.opens += 1;
        known.cached_opens += u32::from(cached);
    }

    /// The kernel released a descriptor.
    pub(crate) fn released(&self, ino: Ino, cached: bool) {
        let mut state = self.lock();
        if let Some(known) = state.known.get_mut(&ino) {
            known.opens = known.opens.saturating_sub(1);
            known.cached_opens = known.cached_opens.saturating_sub(u32::from(cached));
            if known.opens == 0 {
                known.shared_writes = 0;
            }
            if known.cached_opens == 0 {
                // The kernel may keep the inode for days, and a channel takes more than all else of it.
                known.reads = known.reads.take().filter(|(sender, _)| sender.strong_count() > 1);
            }
            state.drop_if_unused(ino);
        }
    }

    /// Whether somebody may use pages that the kernel has of it, through a descriptor or a mapping.
    pub(crate) fn has_pages(&self, ino: Ino) -> bool {
        self.lock().known.get(&ino).is_some_and(|known| known.cached_opens > 0)
    }

    /// Whether the kernel believes what is so, if it believes anything. `None`: what is so is not known here.
    pub(crate) fn is_belief_right(&self, ino: Ino, fresh: Option<&Attr>) -> bool {
        let state = self.lock();
        let Some(known) = state.known.get(&ino) else { return true };
        let Some((told, _)) = known.told else { return !known.mixed };
        !known.mixed && fresh.is_some_and(|attr| Told::from(attr) == told)
    }

    /// What a program sees of an inode that it has open, or is in, after its last name is gone.
    pub(crate) fn without_names(&self, ino: Ino) -> Option<ToldAttr> {
        let held = *self.lock().known.get(&ino)?.held.as_deref()?;
        Some(ToldAttr { attr: Attr { nlink: 0, ..held }, told: Promised::default() })
    }

    /// An inode was changed through this mount, and the kernel is about to be told that it was done.
    pub(crate) fn changed(&self, ino: Ino) {
        let mut state = self.lock();
        let unsettled = state.change_of(ino) == Some(Change::Unsettled);
        state.note(ino, if unsettled { Change::Unsettled } else { Change::Settled(clock::now()) });
    }

    /// The cluster knows everything that was written to the inode through this mount.
    pub(crate) fn settled(&self, ino: Ino) {
        self.lock().note(ino, Change::Settled(clock::now()));
    }

    /// The cluster learns at some time from now on what was written.
    pub(crate) fn unsettled(&self, ino: Ino) {
        self.lock().note(ino, Change::Unsettled);
    }

    /// [`Inodes::unsettled`], by a write up to `end`: the kernel by itself asks again for what one changes.
    pub(crate) fn written(&self, ino: Ino, end: u64) {
        let mut state = self.lock();
        state.note(ino, Change::Unsettled);
        if let Some(known) = state.known.get_mut(&ino) {
            known.told = None;
            known.lag.touch(end);
        }
    }

    /// Whether attributes that came with a listing, asked for at `asked` and less than [`CHANGE_MEMORY`] ago, may be shown: not
    /// when this mount has changed the inode meanwhile, or may hold bytes of it that nobody else has seen.
    pub(crate) fn listing_holds(&self, ino: Ino, asked: Instant) -> bool {
        let mut state = self.lock();
        state.turn();
        let known = match state.change_of(ino) {
            None => true,
            Some(Change::Settled(at)) => at < asked,
            Some(Change::Unsettled) => false,
        };
        known && state.known.get(&ino).is_none_or(|known| known.opens == 0)
    }

    /// A read whose answer goes into the page cache begins.
    pub(crate) fn read_begins(&self, ino: Ino) -> ReadToken {
        let mut state = self.lock();
        let known = state.known.entry(ino).or_default();
        let (sender, _) = known.reads.get_or_insert_with(|| mpsc::channel(1));
        ReadToken(sender.clone())
    }

    /// The reads begun so far; `None` when none can be under way.
    pub(crate) fn reads(&self, ino: Ino) -> Option<ReadsOver> {
        let (sender, receiver) = self.lock().known.get_mut(&ino)?.reads.take()?;
        // Later reads take a token of a new channel, so that they can't keep the wait from ending.
        let others = sender.strong_count() > 1;
        drop(sender);
        others.then_some(ReadsOver(receiver))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn drop_if_unused(&mut self, ino: Ino) {
        if self.known.get(&ino).is_some_and(|known| known.lookups == 0 && known.opens == 0) {
            self.known.remove(&ino);
        }
    }

    fn note(&mut self, ino: Ino, change: Change) {
        self.turn();
        self.changed.insert(ino, change);
    }

    /// If it was a moment ago.
    fn change_of(&self, ino: Ino) -> Option<Change> {
        self.changed.get(&ino).or_else(|| self.changed_before.get(&ino)).copied()
    }

    /// Lets changes age. They are remembered for one to two times [`CHANGE_MEMORY`].
    fn turn(&mut self) {
        let age = clock::now().duration_since(self.turned);
        if age < CHANGE_MEMORY {
            return;
        }
        self.changed_before = std::mem::take(&mut self.changed);
        if age >= 2 * CHANGE_MEMORY {
            self.changed_before.clear();
        }
        self.turned += age;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: Ino = Ino(7);

    fn attr(size: u64) -> Attr {
        let time = Timespec { sec: 1, nsec: 0 };
        Attr {
            mode: 0o644,
            size,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            ..Attr::new(INO, FileKind::File)
        }
    }

    #[test]
    fn an_inode_is_forgotten_when_the_kernel_gave_all_back() {
        let inodes = Inodes::new();
        inodes.entry(&attr(1), NameHash::default());
        inodes.entry(&attr(1), NameHash::default());
        inodes.opened(INO, true);
        inodes.forget(INO, 2);
        assert!(!inodes.is_belief_right(INO, None));
        inodes.released(INO, true);
        assert!(inodes.is_belief_right(INO, None));
        assert!(inodes.lock().known.is_empty());
    }

    #[test]
    fn belief_is_compared_until_the_kernel_asks_by_itself() {
        let inodes = Inodes::new();
        inodes.entry(&attr(1), NameHash::default());
        assert!(inodes.is_belief_right(INO, Some(&attr(1))));
        assert!(!inodes.is_belief_right(INO, Some(&attr(2))));
        inodes.written(INO, 1);
        assert!(inodes.is_belief_right(INO, Some(&attr(2))));
    }

    #[test]
    fn two_answers_that_differ_leave_it_open_what_is_believed() {
        let inodes = Inodes::new();
        inodes.entry(&attr(1), NameHash::default());
        inodes.attributes(&attr(1));
        assert!(inodes.is_belief_right(INO, Some(&attr(1))));
        inodes.attributes(&attr(2));
        assert!(!inodes.is_belief_right(INO, Some(&attr(2))));
        inodes.written(INO, 1);
        assert!(!inodes.is_belief_right(INO, Some(&attr(2))));
        inodes.forgets_attributes(INO);
        inodes.attributes(&attr(3));
        assert!(inodes.is_belief_right(INO, Some(&attr(3))));
        inodes.lock().known.get_mut(&INO).unwrap().told.as_mut().unwrap().1 -= CHANGE_MEMORY;
        inodes.attributes(&attr(4));
        assert!(inodes.is_belief_right(INO, Some(&attr(4))));
    }

    #[test]
    fn a_listing_does_not_hold_against_own_changes() {
        let inodes = Inodes::new();
        let asked = clock::now();
        assert!(inodes.listing_holds(INO, asked));
        inodes.changed(INO);
        assert!(!inodes.listing_holds(INO, asked));
        let after = clock::now() + Duration::from_nanos(1);
        assert!(inodes.listing_holds(INO, after));
        inodes.written(INO, 1);
        assert!(!inodes.listing_holds(INO, after), "the bytes may not be committed");
        inodes.changed(INO);
        assert!(!inodes.listing_holds(INO, clock::now() + CHANGE_MEMORY), "nor by another change");
        inodes.settled(INO);
        assert!(inodes.listing_holds(INO, clock::now() + CHANGE_MEMORY));
        inodes.written(INO, 1);
        inodes.lock().turned -= CHANGE_MEMORY;
        assert!(!inodes.listing_holds(INO, after), "a change is remembered for that long at least");
        inodes.lock().turned -= CHANGE_MEMORY;
        assert!(inodes.listing_holds(INO, asked));
        inodes.opened(INO, true);
        assert!(!inodes.listing_holds(INO, asked));
    }

    #[tokio::test]
    async fn a_recall_waits_for_earlier_reads_only() {
        let inodes = Inodes::new();
        assert!(inodes.reads(INO).is_none());
        let first = inodes.read_begins(INO);
        let over = inodes.reads(INO).unwrap();
        let later = inodes.read_begins(INO);
        let wait = tokio::spawn(over.wait());
        tokio::task::yield_now().await;
        assert!(!wait.is_finished());
        drop(first);
        wait.await.unwrap();
        drop(later);
        assert!(inodes.reads(INO).is_none());
    }

    #[test]
    fn a_closed_file_keeps_no_channel_but_for_a_read_under_way() {
        let inodes = Inodes::new();
        inodes.entry(&attr(1), NameHash::default());
        for _ in 0..2 {
            inodes.opened(INO, true);
        }
        drop(inodes.read_begins(INO));
        let has_channel = || inodes.lock().known[&INO].reads.is_some();
        inodes.released(INO, true);
        assert!(has_channel());
        let under_way = inodes.read_begins(INO);
        inodes.released(INO, true);
        assert!(has_channel());
        drop(under_way);
        inodes.opened(INO, true);
        inodes.released(INO, true);
        assert!(!has_channel());
    }
}
