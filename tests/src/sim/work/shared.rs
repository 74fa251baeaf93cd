//! A program that changes and looks up names through its kernel's cache, in a directory that all clients change.

use std::sync::Arc;

use dfs_client::{Error, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{RenameMode, SetTime};
use dfs_proto::units::Timespec;

use super::super::World;
use super::super::kernel::Kernel;
use super::names::text;
use super::{BOTH, Program, ROOT};
use crate::model::names::Name;
use crate::model::shared::{Change, Effect};

const NAMES: u64 = 3;
/// Each cycle begins without changes, so that the directory is no longer busy and its leases return.
const CYCLE_US: u64 = 6_000_000;
const CALM_US: u64 = 1_800_000;
/// Stamps are stored as timestamps from this value on, which is above any simulated time.
const STAMPS_FROM: i64 = 1 << 40;

pub(super) async fn run(mut program: Program, kernel: Arc<Kernel>) {
    let Some(dir) = program.shared.act(|world| world.shared_dir) else { return };
    while !program.is_quiet() {
        step(&mut program, &kernel, dir).await;
        program.pause().await;
    }
}

async fn step(program: &mut Program, kernel: &Kernel, dir: Ino) {
    let name = |program: &mut Program| Name::try_from(program.below(NAMES)).unwrap_or(0);
    let first = name(program);
    let is_calm = program.shared.act(|world| world.fabric.now_us() % CYCLE_US < CALM_US);
    let change = match if is_calm { 6 + program.below(6) } else { program.below(12) } {
        0..2 => Change::Create(first),
        2..4 => Change::Remove(first),
        4 => match name(program) {
            second if second == first => return,
            second => Change::Rename(first, second),
        },
        5 => Change::Stamp(program.shared.act(|world| world.history.stamp().0)),
        kind @ (6 | 7) => return read_stamp(program, kernel, dir, kind == 6).await,
        _ => return look_up(program, kernel, dir, first).await,
    };
    let actor = program.actor;
    let begun = program.shared.act(|world| {
        world.note([60, 0, 0], || format!("{actor:?} begins {change:?}"));
        let at = world.history.tick();
        world.shared_names.begin(at, change)
    });
    let mtime = program.shared.act(|world| logged_mtime(world, dir));
    let effect = perform(program, kernel, dir, change).await;
    program.shared.act(|world| {
        let is_name_changed =
            matches!(effect, Effect::Created(_) | Effect::Removed(_) | Effect::Renamed { .. });
        if let Some(old) = mtime.filter(|old| is_name_changed && logged_mtime(world, dir) > Some(*old)) {
            let at = world.history.tick().0;
            world.leases.outdated_mtimes.entry(old).or_insert(at);
        }
        world.operations += 1;
        world.note([61, 0, 0], || format!("{actor:?} {change:?}: {effect:?}"));
        let at = world.history.tick();
        world.shared_names.end(at, begun, effect);
    });
}

fn logged_mtime(world: &World, dir: Ino) -> Option<Timespec> {
    Some(world.masters.state()?.ns.getattr(dir).ok()?.mtime)
}

async fn look_up(program: &Program, kernel: &Kernel, dir: Ino, name: Name) {
    let begun = program.shared.act(|world| world.history.tick());
    let found = kernel.look_up(&program.client, dir, text(name).as_bytes()).await;
    let actor = program.actor;
    program.shared.act(|world| {
        world.operations += 1;
        world.note([62, u64::from(name), 0], || format!("{actor:?} looks at shared {name}: {found:?}"));
        world.note_lost_queues();
        let ended = world.history.tick();
        let found = found.ok().map(|found| found.map(|ino| ino.0));
        if let Some(wrong) =
            found.and_then(|found| world.shared_names.check_lookup(name, found, begun, ended))
        {
            world.violate(wrong.oracle, format!("{actor:?} {}", wrong.what));
        }
    });
}

/// Makes a stat or a permission check. The stamp stands for the mode, because the same request changes both.
async fn read_stamp(program: &Program, kernel: &Kernel, dir: Ino, is_stat: bool) {
    let begun = program.shared.act(|world| world.history.tick());
    let attr = if let Some(attr) = program.client.try_permissions(dir).filter(|_| !is_stat) {
        program.shared.act(|world| world.leases.reached.permission_checks += 1);
        attr
    } else {
        let Ok(attr) = kernel.attributes(&program.client, dir).await else { return };
        program.shared.act(|world| {
            if world.tails_lost == 0
                && world.leases.outdated_mtimes.get(&attr.mtime).is_some_and(|at| *at < begun.0)
            {
                world.violate(
                    "mtime",
                    format!("{:?} sees the outdated mtime {:?}", program.actor, attr.mtime),
                );
            }
        });
        attr
    };
    let Ok(stamp) = u64::try_from(attr.atime.sec - STAMPS_FROM) else { return };
    let actor = program.actor;
    program.shared.act(|world| {
        world.operations += 1;
        world.note([63, stamp, 0], || format!("{actor:?} looks at the stamp: {stamp}"));
        world.note_lost_queues();
        let ended = world.history.tick();
        if let Some(wrong) = world.shared_names.check_stamp(stamp, begun, ended) {
            world.violate(wrong.oracle, format!("{actor:?} {}", wrong.what));
        }
    });
}

async fn perform(program: &Program, kernel: &Kernel, dir: Ino, change: Change) -> Effect {
    let client = &program.client;
    let done = match change {
        Change::Create(name) => {
            let name = text(name);
            let created = client.create(dir, name.as_bytes(), 0o644, BOTH, true, false, ROOT).await;
            kernel.changes(dir, &[name.as_bytes()]);
            created.map(|(attr, handle)| {
                program.release(handle);
                Effect::Created(attr.ino.0)
            })
        }
        Change::Remove(name) => {
            let name = text(name);
            let removed = client.unlink(dir, name.as_bytes(), ROOT).await;
            kernel.changes(dir, &[name.as_bytes()]);
            removed.map(|removed| Effect::Removed(removed.ino.0))
        }
        Change::Rename(from, to) => {
            let (from, to) = (text(from), text(to));
            let entries = ((dir, from.as_bytes()), (dir, to.as_bytes()));
            let renamed = client.rename(entries.0, entries.1, RenameMode::Replace, ROOT).await;
            kernel.changes(dir, &[from.as_bytes(), to.as_bytes()]);
            renamed.map(|renamed| {
                let replaced = renamed.replaced.map(|replaced| replaced.ino.0);
                Effect::Renamed { ino: renamed.ino.0, replaced }
            })
        }
        Change::Stamp(stamp) => {
            let sec = STAMPS_FROM + i64::try_from(stamp).unwrap_or(0);
            let atime = Some(SetTime::At(Timespec { sec, nsec: 0 }));
            let set = client.setattr(dir, None, SetAttrs { atime, ..SetAttrs::default() }, ROOT).await;
            kernel.changes(dir, &[]);
            set.map(|_| Effect::Stamped)
        }
    };
    match done {
        Ok(effect) => effect,
        Err(Error::Exists | Error::NotFound) => Effect::None,
        Err(_) => Effect::Unknown,
    }
}
