//! A program that now and then reads or changes the newest tree of another client.

use std::collections::BTreeSet;

use dfs_client::{Error, Result, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::SetTime;

use super::{GUEST, Site, TOP, seen};
use crate::model::Tick;
use crate::model::tree::{Key, Observation, Observer, View};
use crate::sim::protection::tree::read_file;
use crate::sim::work::{BOTH, Program, ROOT};

const POLL_US: u64 = 2_000;
/// The most polls for a builder's next step, which outlasts its rest.
const POLLS_MAX: u32 = 3_000;

/// Visits about one tree in three during its burst. With `watches`, also caches each tree whose builder rests.
pub(in crate::sim::work) async fn run(mut program: Program, watches: bool) {
    let mut visited = None;
    while !program.is_quiet() {
        let Some(site) = program.shared.act(|world| world.sites.len().checked_sub(1)) else {
            program.shared.sleep_us(100_000).await;
            continue;
        };
        let session = program.client.session();
        let done = if watches && at_site(&program, site, |site| site.is_resting) {
            watch(&program, site).await
        } else if visited.replace(site) != Some(site) && program.below(3) == 0 {
            visit(&mut program, site).await
        } else {
            Ok(())
        };
        // The builder may have removed the entry, or lost its creation.
        if !matches!(done, Err(Error::NotFound | Error::NotDir | Error::Stale)) {
            program.judge("visit of a tree", &done, Some(session));
        }
        program.shared.clone().sleep_us(program.below(40_000)).await;
    }
}

fn at_site<R>(program: &Program, site: usize, act: impl FnOnce(&mut Site) -> R) -> R {
    program.shared.act(|world| act(&mut world.sites[site]))
}

fn now(program: &Program) -> Tick {
    program.shared.act(|world| world.history.tick())
}

fn record(program: &Program, site: usize, by: Observer, began: Tick, view: View) {
    program.shared.act(|world| {
        world.operations += 1;
        let during = began..world.history.tick();
        world.note([113, began.0, during.end.0], || format!("{by:?} sees during {during:?}: {view}"));
        world.sites[site].model.observe(Observation { by, during, view });
    });
}

/// Returns the inode of a directory whose creation has returned.
fn dir_of(program: &Program, site: usize, dir: &str) -> Result<Ino> {
    at_site(program, site, |site| site.dirs.get(dir).copied()).ok_or(Error::NotFound)
}

/// Looks up an entry, and reads it if it is a file.
pub(super) async fn look(program: &Program, site: usize, key: Key, by: Observer) -> Result<()> {
    let (dir, began) = (dir_of(program, site, &key.0)?, now(program));
    let found = match program.client.lookup(dir, key.1.as_bytes(), ROOT).await {
        // A directory whose creation was lost is an unnamed file until its client closes that.
        Err(Error::NotFound | Error::NotDir) => None,
        found => Some(found?.attr),
    };
    record(program, site, by, began, View::Entry(key, found.map(|attr| seen(&attr, None))));
    let file =
        found.and_then(|attr| at_site(program, site, |site| Some((attr.ino, *site.ids.get(&attr.ino)?))));
    if let Some((ino, id)) = file {
        let began = now(program);
        let data = read_file(&program.client, ino).await?;
        record(program, site, by, began, View::Data(id, data));
    }
    Ok(())
}

async fn list(program: &Program, site: usize, dir: String) -> Result<()> {
    let (handle, began) = (program.client.opendir(dir_of(program, site, &dir)?), now(program));
    let page = program.client.readdir(&handle, 0).await?;
    let names = page.entries.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned());
    let names: BTreeSet<String> = names.filter(|name| !name.starts_with(GUEST)).collect();
    if page.end {
        record(program, site, Observer::Other(program.actor.client), began, View::Names(dir, names));
    }
    Ok(())
}

/// Waits for the step after `steps` to return, and returns the entries that it has changed.
async fn next_changes(program: &Program, site: usize, steps: usize, polls: u32) -> Vec<Key> {
    for _ in 0..polls {
        if at_site(program, site, |site| site.model.returned_steps()) > steps {
            break;
        }
        program.shared.sleep_us(POLL_US).await;
    }
    at_site(program, site, |site| site.model.changed_by(steps))
}

/// Caches a tree, and looks at the builder's next change as soon as that has returned.
async fn watch(program: &Program, site: usize) -> Result<()> {
    let (steps, nodes) =
        at_site(program, site, |site| (site.model.returned_steps(), site.model.nodes().clone()));
    for dir in nodes.into_keys().map(|(dir, _)| dir).chain([TOP.to_owned()]).collect::<BTreeSet<_>>() {
        list(program, site, dir).await?;
    }
    for key in next_changes(program, site, steps, POLLS_MAX).await {
        look(program, site, key, Observer::Other(program.actor.client)).await?;
    }
    Ok(())
}

async fn visit(program: &mut Program, site: usize) -> Result<()> {
    let (client, by) = (program.client.clone(), Observer::Other(program.actor.client));
    let steps = usize::try_from(program.below(30)).unwrap_or(0);
    let mut keys = next_changes(program, site, steps, 100).await;
    for _ in 0..=program.below(3) {
        let any: Vec<Key> = at_site(program, site, |site| site.model.nodes().keys().cloned().collect());
        let Some(key) = keys.pop().or_else(|| program.pick(&any)) else { break };
        let dir = dir_of(program, site, &key.0)?;
        match program.below(8) {
            0 | 1 => list(program, site, key.0).await?,
            2 => {
                let ino = client.lookup(dir, key.1.as_bytes(), ROOT).await?.ino;
                client
                    .setattr(ino, None, SetAttrs { atime: Some(SetTime::Now), ..SetAttrs::default() }, ROOT)
                    .await?;
            }
            3 => {
                let (top, name) = (dir_of(program, site, TOP)?, format!("{GUEST}-{}", program.rng.bits()));
                let (_, file) = client.create(top, name.as_bytes(), 0o644, BOTH, true, false, ROOT).await?;
                program.release(file);
            }
            _ => look(program, site, key, by).await?,
        }
    }
    Ok(())
}
