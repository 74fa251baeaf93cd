//! What the processes of a round do, and how their history is checked.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dfs_sim_disk::Rng;
use rustix::fs::OFlags;

use crate::check::{Verdict, check, check_counter, check_dir_mtime, check_log};
use crate::history::{Call, Data, LockKind, Op, Reply, STAMP_LEN};
use crate::process::Process;
use crate::settings::{below, pick};

const FILE: &str = "file";
/// The offsets and lengths of registers: two in one page, and one each across a page, a request and a chunk.
const RANGES: [(u64, usize); 5] =
    [(0, 104), (104, 104), (4000, 200), ((1 << 20) - 100, 200), ((64 << 20) - 4096, 8192)];
const MESSAGES: usize = 12;

pub(crate) const ALL: [&Workload; 13] = [
    &LOG,
    &TURNS,
    &LARGE_RECORDS,
    &REGISTERS,
    &MAPPED,
    &TRUNCATED,
    &COUNTER,
    &MAILDIR,
    &JOBS,
    &FILE_NAME,
    &SYMLINK_NAME,
    &MTIME,
    &BUSY_DIR,
];

#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(super) prepare: fn(&mut Process),
    /// Does all the work of one writer.
    pub(super) write: fn(&Round, &mut Process, &mut Rng),
    /// Takes one step of a reader.
    pub(super) read: fn(&mut Reader, &mut Process, &mut Rng),
    /// Reads everything, before the writers start and after they have ended.
    pub(super) audit: fn(&mut Process),
    pub(super) check: fn(&[Call]) -> Verdict,
}

/// What the writers of a round share.
#[derive(Debug)]
pub(super) struct Round {
    /// A register has one writer at a time, so that the order of its values is known.
    turns: [Mutex<()>; RANGES.len()],
    delivered: AtomicUsize,
    lock: LockKind,
}

impl Round {
    pub(super) fn new(rng: &mut Rng) -> Round {
        let lock = pick(rng, &[LockKind::Flock, LockKind::Posix, LockKind::OpenFile]);
        Round { turns: Default::default(), delivered: AtomicUsize::new(0), lock }
    }

    /// Overwrites registers, each time with one of these calls.
    fn write_registers(&self, process: &mut Process, rng: &mut Rng, calls: &[fn(u64, Data) -> Op]) {
        let (flags, period) = (OFlags::RDWR | caching(rng), pick(rng, &[1, 5, 50]));
        for _ in 0..40 / calls.len() {
            let nth = below(rng, RANGES.len());
            process.open(FILE, flags);
            let turn = self.turns[nth].lock();
            process.call(pick(rng, calls)(RANGES[nth].0, process.history.new_data(RANGES[nth].1)));
            drop(turn);
            let (at, len) = pick(rng, &RANGES);
            process.read(at, len);
            end_step(process, rng, period);
        }
    }

    /// Changes a register in bursts, for which a client gets the directory's grant.
    fn write_bursts(&self, process: &mut Process, rng: &mut Rng, change: fn(&mut Process)) {
        for _ in 0..2 {
            let turn = self.turns[0].lock();
            (0..6).for_each(|_| change(process));
            drop(turn);
            nap(rng, 10_000);
        }
    }
}

/// How a reader opens the file, and how far it has read.
#[derive(Debug)]
pub(super) struct Reader {
    flags: OFlags,
    reopens: bool,
    at: u64,
}

impl Reader {
    pub(super) fn new(rng: &mut Rng) -> Reader {
        Reader { flags: OFlags::RDONLY | caching(rng), reopens: rng.below(3) > 0, at: 0 }
    }

    fn read(&self, process: &mut Process, (at, len): (u64, usize)) {
        process.open(FILE, self.flags);
        process.read(at, len);
        if self.reopens {
            process.close();
        }
    }
}

pub(super) fn nap(rng: &mut Rng, micros_max: u64) {
    std::thread::sleep(Duration::from_micros(rng.below(micros_max)));
}

fn caching(rng: &mut Rng) -> OFlags {
    if rng.below(4) == 0 { OFlags::DIRECT } else { OFlags::empty() }
}

/// Returns the flags of an appender. Through the page cache, a reader could see an append at the kernel's offset before dfs gets it.
fn appending(rng: &mut Rng) -> OFlags {
    OFlags::WRONLY | pick(rng, &[OFlags::APPEND, OFlags::APPEND | OFlags::DIRECT, OFlags::DIRECT])
}

/// Ends a writer's step: it may sync the file, and closes it once in `period` steps.
fn end_step(process: &mut Process, rng: &mut Rng, period: u64) {
    if rng.below(30) == 0 {
        process.call(Op::Sync);
    }
    if rng.below(period) == 0 {
        process.close();
    }
    nap(rng, 1000);
}

fn create(process: &mut Process, ranges: &[(u64, usize)]) {
    process.open(FILE, OFlags::RDWR | OFlags::CREATE);
    ranges.iter().for_each(|&(at, len)| process.write(at, len));
    process.close();
}

fn read_ranges(process: &mut Process, ranges: &[(u64, usize)]) {
    process.open(FILE, OFlags::RDONLY);
    ranges.iter().for_each(|&(at, len)| drop(process.read(at, len)));
    process.close();
}

/// Checks only the calls that concern one register or message.
fn check_part(calls: &[Call], belongs: impl Fn(&Op) -> bool) -> Verdict {
    check(&Vec::from_iter(calls.iter().filter(|call| belongs(&call.op)).cloned()))
}

/// Appenders, readers that follow the log, and readers that open it and read its end.
pub(crate) const LOG: Workload = Workload {
    name: "log",
    prepare: |process| create(process, &[]),
    write: |_, process, rng| {
        let (flags, period) = (appending(rng), pick(rng, &[1, 5, 50]));
        for step in 0..60 {
            process.open(FILE, flags);
            if step % 20 == 19 {
                process.call(Op::FailWrite);
            }
            process.append(pick(rng, &[100, 1600, 4800]));
            end_step(process, rng, period);
        }
    },
    read: |reader, process, rng| {
        process.open(FILE, reader.flags);
        if reader.reopens {
            reader.at = match process.call(if rng.coin() { Op::Fstat } else { Op::SeekEnd }) {
                Some(Reply::Attr(attr)) => attr.size.saturating_sub(4096),
                Some(Reply::Size(size)) => size.saturating_sub(4096),
                _ => 0,
            };
        }
        for _ in 0..pick(rng, &[1, 1, 3]) {
            reader.at += process.read(reader.at, 32 << 10).len();
        }
        if reader.reopens {
            process.close();
        }
    },
    audit: |process| read_ranges(process, &[(0, 1 << 20)]),
    check: check_log,
};

/// A log whose appenders take turns, because its readers only ask for its size.
pub(crate) const TURNS: Workload = Workload {
    name: "turns",
    write: |_, process, rng| {
        let period = pick(rng, &[3, 50]);
        for _ in 0..20 {
            process.open(FILE, OFlags::WRONLY | OFlags::APPEND);
            (0..=rng.below(8)).for_each(|_| process.append(pick(rng, &[104, 200, 400])));
            process.call(if rng.coin() { Op::Fstat } else { Op::SeekEnd });
            end_step(process, rng, period);
        }
    },
    read: |_, process, rng| {
        process.call(Op::Stat(FILE.into()));
        nap(rng, 30_000);
    },
    ..LOG
};

/// A log whose records take several requests.
pub(crate) const LARGE_RECORDS: Workload = Workload {
    name: "large-records",
    write: |_, process, rng| {
        let flags = appending(rng);
        for _ in 0..3 {
            process.open(FILE, flags);
            process.append(pick(rng, &[(1 << 20) + 8, 2 << 20]));
            end_step(process, rng, 2);
        }
    },
    audit: |process| read_ranges(process, &[(0, 20 << 20)]),
    ..LOG
};

/// Ranges of one file that are overwritten in place.
pub(crate) const REGISTERS: Workload = Workload {
    name: "registers",
    prepare: |process| create(process, &RANGES),
    write: |round, process, rng| round.write_registers(process, rng, &[|at, data| Op::Write { at, data }]),
    read: |reader, process, rng| reader.read(process, pick(rng, &RANGES)),
    audit: |process| read_ranges(process, &RANGES),
    check: |calls| {
        RANGES.iter().try_for_each(|(start, _)| {
            check_part(calls, |op| !matches!(op, Op::Read { at, .. } | Op::Write { at, .. } | Op::Store { at, .. } if at != start))
        })
    },
};

/// The same ranges, which are also written through shared mappings.
pub(crate) const MAPPED: Workload = Workload {
    name: "mapped",
    write: |round, process, rng| {
        round.write_registers(
            process,
            rng,
            &[|at, data| Op::Store { at, data }, |at, data| Op::Write { at, data }],
        );
    },
    ..REGISTERS
};

/// A file that grows and shrinks. Its readers also make calls that change nothing, but make the kernel discard replies.
pub(crate) const TRUNCATED: Workload = Workload {
    name: "truncated",
    prepare: |process| create(process, &[(0, 9000)]),
    write: |round, process, rng| {
        let flags = pick(rng, &[OFlags::WRONLY, OFlags::RDWR]);
        for _ in 0..15 {
            process.open(FILE, flags);
            let turn = round.turns[0].lock();
            process.write(0, 9000);
            process.call(Op::Truncate(pick(rng, &[100, 4096, 5000])));
            drop(turn);
            process.call(Op::SeekEnd);
            end_step(process, rng, 10);
        }
    },
    read: |reader, process, rng| {
        process.open(FILE, reader.flags | OFlags::RDWR);
        process.call([Op::Allocate(10), Op::SeekEnd, Op::Fstat][below(rng, 3)].clone());
        reader.read(process, (0, 9000));
    },
    audit: |process| read_ranges(process, &[(0, 9000)]),
    check: |calls| check_part(calls, |op| !matches!(op, Op::Allocate(_))),
};

/// A number that writers increment under a lock. Readers take no lock.
pub(crate) const COUNTER: Workload = Workload {
    name: "counter",
    prepare: |process| create(process, &[(0, STAMP_LEN)]),
    write: |round, process, rng| {
        let period = pick(rng, &[1, 5, 50]);
        for _ in 0..20 {
            process.open(FILE, OFlags::RDWR);
            process.call(Op::Lock(round.lock));
            let count = process.read(0, STAMP_LEN).stamp_at(0).unwrap_or(0);
            process.call(Op::Write { at: 0, data: Data::stamped(count + 1, STAMP_LEN) });
            process.call(Op::Unlock(round.lock));
            end_step(process, rng, period);
        }
    },
    read: |reader, process, _| reader.read(process, (0, STAMP_LEN)),
    audit: |process| read_ranges(process, &[(0, STAMP_LEN)]),
    check: check_counter,
};

/// Messages that writers deliver by a rename. Readers compete to claim each by another rename, and then read and remove it.
pub(crate) const MAILDIR: Workload = Workload {
    name: "maildir",
    prepare: |process| {
        ["new", "cur"]
            .iter()
            .for_each(|dir| std::fs::create_dir(process.dir.join(dir)).expect("a directory"));
    },
    write: |round, process, rng| {
        while let message @ ..MESSAGES = round.delivered.fetch_add(1, Ordering::SeqCst) {
            let data = process.history.new_data(pick(rng, &[100, 5000, 70_000]));
            process.call(Op::Publish(format!("new/message.{message}"), data));
            nap(rng, 5000);
        }
    },
    read: |reader, process, _| {
        let message = usize::try_from(reader.at).expect("a message's number") % MESSAGES;
        reader.at += u64::from(consume(process, message));
    },
    audit: |process| (0..MESSAGES).for_each(|message| _ = consume(process, message)),
    check: |calls| {
        (0..MESSAGES).map(|message| format!(".{message}")).try_for_each(|suffix| {
            check_part(calls, |op| match op {
                Op::Publish(name, _) => name.ends_with(&suffix),
                op => op.looks_up().is_some_and(|name| name.ends_with(&suffix)),
            })
        })
    },
};

/// The same messages, which all readers rename to one name.
pub(crate) const JOBS: Workload = Workload {
    name: "jobs",
    read: |reader, process, _| {
        let name = format!("new/message.{}", reader.at % MESSAGES as u64);
        if process.call(Op::Stat(name.clone())).is_some() {
            process.call(Op::Rename(name, "cur/claimed".into()));
        }
        process.call(Op::Stat("cur/claimed".into()));
        reader.at += u64::from(
            process.call(Op::Stat(format!("new/message.{}", (reader.at + 1) % MESSAGES as u64))).is_some(),
        );
    },
    ..MAILDIR
};

/// Tries to claim a message. Returns whether it was listed.
fn consume(process: &mut Process, message: usize) -> bool {
    let (new, claimed) = (format!("new/message.{message}"), format!("cur/{}.{message}", process.name));
    let is_listed = process.call(Op::List(new.clone())).is_some();
    if is_listed && process.call(Op::Rename(new, claimed.clone())).is_some() {
        process.call(Op::Fetch(claimed.clone()));
        process.call(Op::Unlink(claimed));
    }
    is_listed
}

/// A name whose file is replaced by renames.
pub(crate) const FILE_NAME: Workload = Workload {
    name: "file-name",
    prepare: publish_file,
    write: |round, process, rng| round.write_bursts(process, rng, publish_file),
    read: |_, process, _| drop(process.call(Op::Fetch(FILE.into()))),
    audit: |process| drop(process.call(Op::Fetch(FILE.into()))),
    check,
};

fn publish_file(process: &mut Process) {
    process.call(Op::Publish(FILE.into(), process.history.new_data(5000)));
}

/// A name whose symlink is replaced by renames.
pub(crate) const SYMLINK_NAME: Workload = Workload {
    name: "symlink-name",
    prepare: publish_symlink,
    write: |round, process, rng| round.write_bursts(process, rng, publish_symlink),
    read: |_, process, _| drop(process.call(Op::ReadLink(FILE.into()))),
    audit: |process| drop(process.call(Op::ReadLink(FILE.into()))),
    check,
};

fn publish_symlink(process: &mut Process) {
    process.call(Op::PublishSymlink(FILE.into(), process.history.new_data(STAMP_LEN)));
}

/// The mtime of a file, which readers get by its name or through a descriptor.
pub(crate) const MTIME: Workload = Workload {
    name: "mtime",
    prepare: |process| create(process, &[(0, 100)]),
    write: |round, process, rng| {
        round.write_bursts(process, rng, |process| {
            process.call(Op::Utime(FILE.into(), process.history.next_stamp().cast_signed()));
        });
    },
    read: |reader, process, _| {
        let is_open = !reader.reopens && process.open(FILE, reader.flags);
        process.call(if is_open { Op::Fstat } else { Op::Stat(FILE.into()) });
    },
    audit: |process| drop(process.call(Op::Stat(FILE.into()))),
    check,
};

/// The mtime of a directory whose names keep changing. Between their stats, readers make the kernel check its permissions.
pub(crate) const BUSY_DIR: Workload = Workload {
    name: "busy-dir",
    prepare: |process| {
        create(process, &[]);
        set_dir_mtime(process);
    },
    write: |round, process, rng| {
        for _ in 0..15 {
            let turn = round.turns[0].lock();
            for change in [Op::Link(FILE.into(), "link".into()), Op::Unlink("link".into())] {
                set_dir_mtime(process);
                nap(rng, 1000);
                process.call(change);
            }
            drop(turn);
            nap(rng, 3000);
        }
    },
    read: |_, process, _| {
        process.call(Op::Fetch("absent".into()));
        process.call(Op::Stat(".".into()));
    },
    audit: |process| drop(process.call(Op::Stat(".".into()))),
    check: check_dir_mtime,
};

fn set_dir_mtime(process: &mut Process) {
    process.call(Op::Utime(".".into(), process.history.next_stamp().cast_signed()));
}
