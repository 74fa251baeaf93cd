//! The data workload: calls of all sizes on a few files, through descriptors that stay open.
//!
//! Each file alternates between two phases. In an exclusive phase one client has it open and caches it. In a shared phase
//! every client has it open, so writes go through to the chunk servers. Descriptors survive the change to a shared phase,
//! which recalls the write grant while data is still buffered.

use std::fs::File;
use std::io;
use std::os::fd::IntoRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;

use super::geometry::{BLOCK, MIB, index, pick};
use super::steps::{OnFile, OpenMode, Step, do_on, done, perform, text_result};
use super::{DaemonCommand, Programs, SERVERS, Who, bytes};

const FILES: [&str; 3] = ["data-0", "data-1", "data-2"];
/// A file that is written once. After its chunks are finalized, copies of it share them.
const TEMPLATE: &str = "template";
const TEMPLATE_LEN: u64 = 3 * MIB + 1;
/// Steps between two phase changes.
const PHASE: u64 = 25;
/// Steps between two kills.
const KILL_EVERY: u64 = 90;
/// Steps until a killed chunk server is started again.
const DOWN_FOR: u64 = 30;

/// One file, opened on a mount and on the reference filesystem.
struct Descriptor {
    name: &'static str,
    mount: usize,
    flags: i32,
    /// On dfs, then on the reference.
    sides: [File; 2],
}

struct Workload<'a> {
    programs: &'a mut Programs,
    open: Vec<Descriptor>,
}

pub(super) fn run(programs: &mut Programs, steps: u64, kills: bool) -> anyhow::Result<()> {
    programs.geometry.large_one_in = 3;
    let mut work = Workload { programs, open: Vec::new() };
    work.by_name(0, &Step::File(TEMPLATE.into(), OpenMode::CreateNew, OnFile::Write(0, TEMPLATE_LEN, 1)))?;
    for name in FILES {
        work.by_name(0, &Step::File(name.into(), OpenMode::CreateNew, OnFile::Stat))?;
        work.make_exclusive(name)?;
    }
    let mut down = None;
    for number in 0..steps {
        if number % PHASE == 0 {
            work.change_phase()?;
        }
        if kills && number % KILL_EVERY == KILL_EVERY - 1 {
            down = work.kill(number / KILL_EVERY)?;
        }
        if let Some(server) = down.take_if(|_| number % KILL_EVERY == DOWN_FOR) {
            work.programs.send_command(DaemonCommand::Start(server))?;
        }
        work.step()?;
        work.programs.report(|report| report.steps += 1);
    }
    work.close(|_| true)?;
    work.programs.compare_all(Path::new(""))
}

/// Closes a file and returns the error that dropping it would hide.
fn close(file: File) -> io::Result<()> {
    // SAFETY: the descriptor is owned here and not used again.
    let result = unsafe { libc::close(file.into_raw_fd()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

impl Descriptor {
    fn is_writable(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY
    }

    fn describe(&self) -> String {
        format!("mount {}: {} (flags {:#o})", self.mount, self.name, self.flags)
    }
}

impl Workload<'_> {
    fn by_name(&mut self, mount: usize, step: &Step) -> anyhow::Result<()> {
        let results = [&self.programs.mounts[mount], &self.programs.local].map(|root| perform(root, step));
        self.programs.judge(format!("mount {mount}: {step:?}"), results)
    }

    fn open(&mut self, name: &'static str, mount: usize, flags: i32) -> anyhow::Result<()> {
        let open = |root: &Path, flags: i32| {
            let (path, write) = (root.join(name), flags & libc::O_ACCMODE != libc::O_RDONLY);
            let file = File::options().read(true).write(write).custom_flags(flags).open(&path);
            file.with_context(|| format!("cannot open {}", path.display()))
        };
        // O_DIRECT needs aligned calls on ext4, but not on dfs.
        let sides = [
            open(&self.programs.mounts[mount], flags)?,
            open(&self.programs.local, flags & !libc::O_DIRECT)?,
        ];
        let descriptor = Descriptor { name, mount, flags, sides };
        self.programs.log_step(format!("{}: open", descriptor.describe()));
        self.open.push(descriptor);
        Ok(())
    }

    fn open_with_any_flags(&mut self, name: &'static str, mount: usize) -> anyhow::Result<()> {
        use libc::{O_APPEND, O_DIRECT, O_DSYNC, O_RDONLY, O_RDWR};
        let choices = [O_RDONLY, O_RDWR, O_RDWR | O_APPEND, O_RDWR | O_DIRECT, O_RDWR | O_DSYNC];
        let flags = pick(&mut self.programs.rng, &choices);
        self.open(name, mount, flags)
    }

    fn close(&mut self, which: impl Fn(&Descriptor) -> bool) -> anyhow::Result<()> {
        for descriptor in self.open.extract_if(.., |descriptor| which(descriptor)) {
            let what = format!("{}: close", descriptor.describe());
            self.programs.judge(what, descriptor.sides.map(|file| done(close(file))))?;
        }
        Ok(())
    }

    fn is_shared(&self, slot: usize) -> bool {
        let this = &self.open[slot];
        self.open.iter().any(|other| other.name == this.name && other.mount != this.mount)
    }

    /// Draws one of the matching descriptors. The caller knows that one exists.
    fn choose(&mut self, matches: impl Fn(&Descriptor) -> bool) -> usize {
        let slots: Vec<usize> = (0..self.open.len()).filter(|slot| matches(&self.open[*slot])).collect();
        pick(&mut self.programs.rng, &slots)
    }

    fn make_exclusive(&mut self, name: &'static str) -> anyhow::Result<()> {
        self.close(|descriptor| descriptor.name == name)?;
        let mount = self.programs.mount();
        self.by_name(mount, &Step::File(name.into(), OpenMode::Read, OnFile::Scan))?;
        self.open(name, mount, libc::O_RDWR)?;
        self.open_with_any_flags(name, mount)
    }

    fn change_phase(&mut self) -> anyhow::Result<()> {
        let name = pick(&mut self.programs.rng, &FILES);
        let slot = self.choose(|descriptor| descriptor.name == name);
        if self.is_shared(slot) {
            return self.make_exclusive(name);
        }
        (0..self.programs.mounts.len()).try_for_each(|mount| self.open_with_any_flags(name, mount))?;
        self.call(self.open.len() - 1, OnFile::Scan)
    }

    /// Performs the `nth` kill of a fixed rotation. Returns the chunk server that stays down, if any.
    fn kill(&mut self, nth: u64) -> anyhow::Result<Option<Who>> {
        self.programs.report(|report| report.faults += 1);
        let server = Who::Server(u16::try_from(self.programs.rng.below(SERVERS.into()))?);
        let delay = Duration::from_millis(self.programs.rng.below(100));
        match nth % 6 {
            1 => self.programs.send_command(DaemonCommand::RestartAfter(Who::Master, delay))?,
            2 => return self.programs.send_command(DaemonCommand::Kill(server)).map(|()| Some(server)),
            3 => {
                // Only data that close or fsync acknowledged outlives its client.
                let mount = self.programs.mount();
                self.close(|descriptor| descriptor.mount == mount)?;
                let client = Who::Mount(u16::try_from(mount)?);
                self.programs.send_command(DaemonCommand::Kill(client))?;
                self.programs.send_command(DaemonCommand::Start(client))?;
                FILES.into_iter().try_for_each(|name| self.open(name, mount, libc::O_RDWR))?;
            }
            _ => self.programs.send_command(DaemonCommand::RestartAfter(server, delay))?,
        }
        Ok(None)
    }

    fn call(&mut self, slot: usize, what: OnFile) -> anyhow::Result<()> {
        if let OnFile::Write(_, len, _) = what {
            let shared = self.is_shared(slot);
            self.programs.report(|report| {
                *if shared { &mut report.shared_bytes } else { &mut report.exclusive_bytes } += len;
            });
        }
        let descriptor = &self.open[slot];
        let results = descriptor.sides.each_ref().map(|file| do_on(file, what));
        self.programs.judge(format!("{}: {what:?}", descriptor.describe()), results)
    }

    fn step(&mut self) -> anyhow::Result<()> {
        let Programs { rng, geometry, .. } = &mut *self.programs;
        let (slot, at, len) = (index(rng, self.open.len()), geometry.offset(rng), geometry.length(rng));
        if !self.open[slot].is_writable() || rng.below(4) == 0 {
            let stream = OnFile::Stream(at, pick(rng, &[MIB, 3 * MIB, 10 * MIB]), len.max(16 * BLOCK - 1));
            let read = OnFile::Read(at, len);
            let what = pick(rng, &[read, read, read, stream, OnFile::Map(at, len), OnFile::Stat]);
            return self.call(slot, what);
        }
        self.modify(slot, at, len)?;
        // Not always: a check can flush state that the next modification should meet.
        if self.programs.rng.coin() {
            let name = self.open[slot].name;
            let reader = self.choose(|descriptor| descriptor.name == name);
            self.call(reader, OnFile::Read(at.saturating_sub(BLOCK), len + 2 * BLOCK))?;
        }
        Ok(())
    }

    fn modify(&mut self, slot: usize, at: u64, len: u64) -> anyhow::Result<()> {
        let Programs { rng, geometry, .. } = &mut *self.programs;
        let Descriptor { name, mount, .. } = self.open[slot];
        let salt = rng.bits().to_le_bytes()[0];
        let what = match rng.below(48) {
            0..4 => OnFile::Truncate(at),
            4..7 => OnFile::Punch(at, len),
            7 => OnFile::Punch(at, pick(rng, &[1, 2, 65, 257]) * u64::from(geometry.chunk_size)),
            8..10 => OnFile::Zero(at, len),
            10 => OnFile::Grow(at, len),
            11..13 => OnFile::Sync,
            13..15 => OnFile::MapWrite(at, len.min(2 * MIB), salt),
            15 => {
                let (stride, count) = geometry.scatter(rng);
                OnFile::Scatter { at, stride, count, salt }
            }
            16 => {
                self.call(slot, OnFile::Truncate(0))?;
                return self.by_name(mount, &Step::Copy(TEMPLATE.into(), name.into(), 0, 0, TEMPLATE_LEN));
            }
            17..23 => return self.copy(slot, at, len),
            _ => OnFile::Write(at, len, salt),
        };
        self.call(slot, what)
    }

    fn copy(&mut self, slot: usize, at: u64, len: u64) -> anyhow::Result<()> {
        let mount = self.open[slot].mount;
        let source = self.choose(|descriptor| descriptor.mount == mount);
        let from_at = self.programs.geometry.offset(&mut self.programs.rng);
        let (from, to) = (&self.open[source], &self.open[slot]);
        let results = [0, 1]
            .map(|side| text_result(bytes::copy(&from.sides[side], &to.sides[side], [from_at, at], len)));
        let what = format!("{}: copy {len} bytes from {} at {from_at} to {at}", to.describe(), from.name);
        self.programs.judge(what, results)
    }
}
