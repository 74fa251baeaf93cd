//! The cases: each kind of call beside each other on one file, from each state of its grants and its directory's leases.

use std::fmt;
use std::sync::Arc;

use dfs_sim_disk::Rng;
use rustix::fs::OFlags;

use crate::check::{Verdict, check};
use crate::history::{History, LockKind, Op};
use crate::process::{MOUNTS, Process, Site};
use crate::settings::{below, pick};

const FILE: &str = "file";
const APPENDING: OFlags = OFlags::WRONLY.union(OFlags::APPEND);
/// The offsets at which a file's data begins. It then crosses a page, a request or a chunk. A file above 1 MiB also opens for
/// reading only with a request.
pub(super) const BASES: [u64; 3] = [0, (1 << 20) - 4096, (64 << 20) - 4096];
/// Covers all of a file's data.
const READ_LEN: usize = 16 << 10;

/// Defines an enum with the list of its variants.
macro_rules! listed {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(super) enum $name { $($(#[$variant_doc])* $variant,)* }

        impl $name {
            pub(super) const ALL: &[$name] = &[$($name::$variant,)*];
        }
    };
}

listed! {
    /// A kind of call. One that needs a descriptor first opens the file, unless the state includes that.
    Action {
        Read, Overwrite, Extend, Append, Truncate, OpenTruncating, Allocate, Punch, Sync, Close, SeekEnd, Lock,
        Stat, List, Chmod, Utime, SetXattr, GetXattr, Rename, Link, Unlink,
    }
}

listed! {
    /// The state of the file, as the first caller's mount has it. "Elsewhere" is the other mount.
    FileState {
        /// Written elsewhere, and never opened here.
        Unseen,
        /// Written and closed here. The write grant remains.
        Written,
        /// Read on both mounts. The read grants and the cached pages remain.
        Cached,
        /// Written here, and then elsewhere, where the write grant remains.
        Recalled,
        /// Written here, and then elsewhere while it was open here. No mount has a grant.
        Outdated,
        /// Open here, with buffered writes.
        Buffering,
        /// Open only elsewhere, with buffered writes.
        BufferingElsewhere,
        /// Opened and read here, and then opened for writing elsewhere.
        SharedLater,
        /// Opened for writing elsewhere, and then opened here.
        Shared,
        /// Like `Shared`, and then closed elsewhere. The next read or write makes the master offer a grant.
        Unshared,
        /// Like `Unshared`, after that read.
        Offered,
    }
}

listed! {
    /// The state of the file's directory.
    DirState { Leased, Granted, GrantedElsewhere, }
}

impl Action {
    /// Returns the flags of the descriptor that the call needs.
    fn flags(self) -> Option<OFlags> {
        use Action::*;
        match self {
            Read | SeekEnd => Some(OFlags::RDONLY),
            Append => Some(APPENDING),
            Overwrite | Extend | Truncate | Allocate | Punch | Sync | Close | Lock => Some(OFlags::RDWR),
            OpenTruncating | Stat | List | Chmod | Utime | SetXattr | GetXattr | Rename | Link | Unlink => {
                None
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) file: FileState,
    pub(super) dir: DirState,
    pub(super) actions: [Action; 2],
    /// Whether the second caller is on the other mount.
    pub(super) is_remote: bool,
    /// The first caller's mount, the other mount, and the one that only reads the result.
    pub(super) mounts: [usize; 3],
    pub(super) base: u64,
    pub(super) lock: LockKind,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case { file, dir, actions, base, .. } = self;
        let place = if self.is_remote { "two mounts" } else { "one mount" };
        let (here, elsewhere) = (MOUNTS[self.mounts[0]], MOUNTS[self.mounts[1]]);
        write!(f, "{file:?} {dir:?} {place} {actions:?}, here {here}, elsewhere {elsewhere}, data at {base}")
    }
}

impl Case {
    /// Returns a case whose mounts, offsets and kind of lock come from the seed.
    pub(super) fn new(
        file: FileState,
        dir: DirState,
        actions: [Action; 2],
        is_remote: bool,
        rng: &mut Rng,
    ) -> Case {
        let (here, step) = (below(rng, 3), 1 + below(rng, 2));
        let mounts = [0, 1, 2].map(|nth| (here + nth * step) % 3);
        let base = if actions.contains(&Action::OpenTruncating) { 0 } else { pick(rng, &BASES) };
        // The callers share a descriptor table, in which POSIX locks would not conflict.
        let lock = pick(rng, &[LockKind::Flock, LockKind::OpenFile]);
        Case { file, dir, actions, is_remote, mounts, base, lock }
    }

    /// Returns every case, in an order that comes from the seed. Three groups take turns, so that a short run has enough of
    /// each: calls on two mounts, calls on one mount with a queued change, and the other calls on one mount.
    pub(super) fn all(rng: &mut Rng) -> Vec<Case> {
        let mut cases = Vec::new();
        for actions in pairs() {
            for &file in FileState::ALL {
                for &dir in DirState::ALL {
                    cases
                        .extend([false, true].map(|is_remote| Case::new(file, dir, actions, is_remote, rng)));
                }
            }
        }
        for nth in 1..cases.len() {
            cases.swap(nth, below(rng, nth + 1));
        }
        let mut counts = [0; 3];
        let with_turn = |case: Case| {
            let count = &mut counts[if case.is_remote { 0 } else { 1 + usize::from(case.queues()) }];
            *count += 1;
            (*count, case)
        };
        let mut turns: Vec<(usize, Case)> = cases.into_iter().map(with_turn).collect();
        turns.sort_by_key(|(turn, _)| *turn);
        turns.into_iter().map(|(_, case)| case).collect()
    }

    /// Returns whether a call on the first mount enters its queue of changes.
    pub(super) fn queues(&self) -> bool {
        let local = &self.actions[..if self.is_remote { 1 } else { 2 }];
        let is_queued =
            |action| [Action::Chmod, Action::Utime, Action::Rename, Action::Unlink].contains(action);
        self.dir == DirState::Granted && local.iter().any(is_queued)
    }
}

pub(super) fn pairs() -> impl Iterator<Item = [Action; 2]> {
    Action::ALL.iter().flat_map(|&first| Action::ALL.iter().map(move |&second| [first, second]))
}

/// One of a case's two callers.
#[derive(Debug)]
pub(super) struct Racer {
    case: Case,
    nth: u8,
    process: Process,
}

impl Racer {
    fn action(&self) -> Action {
        self.case.actions[usize::from(self.nth)]
    }

    /// Returns the name that a rename or a link creates. Two renames are identical.
    fn new_name(&self) -> String {
        format!("name{}", if self.case.actions == [Action::Rename; 2] { 0 } else { self.nth })
    }

    fn open(&mut self) -> bool {
        self.action().flags().is_none_or(|flags| self.process.open(FILE, flags))
    }

    fn read(&mut self) {
        if self.process.is_open() && self.action() != Action::Append {
            self.process.read(self.case.base, READ_LEN);
        }
    }

    /// Makes the call. Each write lies within one page, because the kernel splits others into several requests.
    pub(super) fn race(&mut self) {
        if !self.open() {
            return;
        }
        let (base, nth, file) = (self.case.base, u64::from(self.nth), FILE.to_owned());
        let data = self.process.history.new_data(100);
        let op = match self.action() {
            Action::Read => Op::Read { at: base, len: READ_LEN },
            Action::Overwrite => Op::Write { at: base + 4200 + 50 * nth, data },
            Action::Extend => Op::Write { at: base + 9000 + 50 * nth, data },
            Action::Append => Op::Append(data),
            Action::Truncate => Op::Truncate(base + 4270 - 1000 * nth),
            Action::OpenTruncating => Op::Open(file, OFlags::RDWR | OFlags::TRUNC),
            Action::Allocate => Op::Allocate(base + 7000 + 500 * nth),
            Action::Punch => Op::Punch { at: base + 4096, len: 600 },
            Action::Sync => Op::Sync,
            Action::Close => Op::Close,
            Action::SeekEnd => Op::SeekEnd,
            Action::Lock => Op::TryLock(self.case.lock),
            Action::Stat => Op::Stat(file),
            Action::List => Op::List(file),
            Action::Chmod => Op::Chmod(file, 0o600 + 0o40 * u32::from(self.nth)),
            Action::Utime => Op::Utime(file, 1000 + i64::from(self.nth)),
            Action::SetXattr => Op::SetXattr(file, data),
            Action::GetXattr => Op::GetXattr(file),
            Action::Rename => Op::Rename(file, self.new_name()),
            Action::Link => Op::Link(file, self.new_name()),
            Action::Unlink => Op::Unlink(file),
        };
        self.process.call(op);
    }
}

/// A case in progress, in a directory of its own.
#[derive(Debug)]
pub(super) struct Trial {
    pub(super) case: Case,
    pub(super) racers: [Racer; 2],
    /// The process that keeps the file open for appending, in the states that have one.
    holder: Process,
    site: Site,
    history: Arc<History>,
}

impl Trial {
    /// Creates the file, and brings it into its state.
    pub(super) fn prepare(case: Case, parent: &Site, name: &str) -> Trial {
        use FileState::*;
        let [here, elsewhere, _] = case.mounts;
        let creator =
            if [Unseen, Cached, Shared, Unshared, Offered].contains(&case.file) { elsewhere } else { here };
        let (site, history) = (parent.create(name, creator), Arc::default());
        let process = |mount, name| site.process(&history, mount, name);
        let mut racers = [(0, here, "first"), (1, case.mounts[usize::from(case.is_remote)], "second")]
            .map(|(nth, mount, name)| Racer { case, nth, process: process(mount, name) });
        let mut holder = process(if case.file == Buffering { here } else { elsewhere }, "holder");
        let mut creator = process(creator, "creator");
        creator.open(FILE, OFlags::RDWR | OFlags::CREATE);
        creator.write(case.base, 5000);
        if case.file != Outdated {
            creator.close();
        }
        let open_and_read = |racer: &mut Racer| {
            racer.open();
            racer.read();
        };
        if case.file == SharedLater {
            racers.iter_mut().for_each(open_and_read);
        }
        if case.file == Cached {
            for mut reader in [here, elsewhere].map(|mount| process(mount, "reader")) {
                reader.open(FILE, OFlags::RDONLY);
                reader.read(case.base, READ_LEN);
                reader.close();
            }
        } else if ![Unseen, Written].contains(&case.file) {
            holder.open(FILE, APPENDING);
            holder.append(100);
        }
        if [Buffering, Shared, Unshared, Offered].contains(&case.file) {
            racers.iter_mut().for_each(open_and_read);
        }
        if [Recalled, Outdated, Unshared, Offered].contains(&case.file) {
            holder.append(100);
            holder.call(Op::Sync);
            creator.close();
            holder.close();
        }
        Trial { case, racers, holder, site, history }
    }

    /// Establishes the parts of the state that last only for a second.
    pub(super) fn arm(&mut self) {
        let [here, elsewhere, _] = self.case.mounts;
        let mount = if self.case.dir == DirState::GrantedElsewhere { elsewhere } else { here };
        let mut process = self.site.process(&self.history, mount, "visitor");
        if self.case.dir != DirState::Leased {
            // A burst of changes gets the grant. These names are no part of the history.
            let mut burst = self.site.process(&Arc::default(), mount, "burst");
            for _ in 0..4 {
                let op = Op::PublishSymlink("current".into(), burst.history.new_data(8));
                assert!(burst.call(op).is_some(), "{:?}", burst.history.calls());
            }
        }
        process.call(Op::List(FILE.into()));
        for name in [FILE.to_owned()].into_iter().chain(self.new_names()) {
            process.call(Op::Stat(name));
        }
        if self.case.file == FileState::Offered {
            self.racers.iter_mut().for_each(Racer::read);
        }
        if self.holder.is_open() {
            self.holder.append(100);
        }
    }

    fn new_names(&self) -> Vec<String> {
        let creates = |racer: &&Racer| [Action::Rename, Action::Link].contains(&racer.action());
        self.racers.iter().filter(creates).map(Racer::new_name).collect()
    }

    /// Reads the outcome, and checks the history. The callers' descriptors come first, because another open could correct what
    /// their mount has cached.
    pub(super) fn finish(mut self) -> Verdict {
        for racer in self.racers.iter_mut().filter(|racer| racer.process.is_open()) {
            racer.read();
            if racer.action() == Action::Append {
                racer.process.append(100);
            }
            racer.process.call(Op::Fstat);
        }
        let [here, elsewhere, third] = self.case.mounts;
        self.audit(here);
        self.audit(elsewhere);
        self.racers.iter_mut().for_each(Racer::read);
        self.racers.iter_mut().for_each(|racer| racer.process.close());
        self.holder.close();
        self.audit(third);
        check(&self.history.calls())
    }

    fn audit(&self, mount: usize) {
        let mut process = self.site.process(&self.history, mount, "auditor");
        let has = |action| self.case.actions.contains(&action);
        let is_locked =
            self.racers.iter().any(|racer| racer.action() == Action::Lock && racer.process.is_open());
        for name in [FILE.to_owned()].into_iter().chain(self.new_names()) {
            if has(Action::Rename) || has(Action::Link) || has(Action::Unlink) {
                process.call(Op::List(name.clone()));
            }
            if process.call(Op::Stat(name.clone())).is_none() {
                continue;
            }
            if has(Action::SetXattr) {
                process.call(Op::GetXattr(name.clone()));
            }
            process.open(&name, if is_locked { OFlags::RDWR } else { OFlags::RDONLY });
            process.read(self.case.base, READ_LEN);
            if is_locked {
                process.call(Op::TryLock(self.case.lock));
            }
            process.close();
        }
    }
}
