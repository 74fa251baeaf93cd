//! `dfs-master force-new-cluster`: turns a surviving member's directory into that of a single master, after its group has
//! permanently lost its majority. Restores detach a copy of a group's log in the same way.
//!
//! The command can be repeated after a crash. `member.json` is removed before the new checkpoint takes effect, and in
//! between `dfs-master run` refuses the directory.

use std::path::Path;

use anyhow::{Context, bail};
use dfs_daemon::notify::Startup;
use dfs_disk::Disk;
use dfs_disk::read_only::ReadOnly;
use dfs_disk::real::RealDisk;
use dfs_master::core::offline;
use dfs_master::core::state::group::Group;
use dfs_master::wal::member::{self, Member};
use dfs_master::wal::{self, CheckpointStore};

use super::output::print_escaped;
use super::owner;
use crate::config::ForceNew;
use crate::driver::start::{self, Read};

pub(crate) fn run(args: &ForceNew) -> anyhow::Result<()> {
    let at = args.data.display();
    if !args.data.join(wal::IDENTITY).is_file() {
        bail!("{at} is not a master data directory: {} is missing", wal::IDENTITY);
    }
    let disk = RealDisk::new(&args.data).with_context(|| format!("{at}"))?;
    let read = start::read(&args.data, &ReadOnly(disk.clone()), &Startup::silent())?;
    let member = Member::load(&disk).with_context(|| format!("{at}"))?;
    let last = read.log.last().entry;
    print_escaped!("cluster {}", read.log.identity().cluster);
    print_escaped!("log: last term {}, last record {}", last.term, last.index);
    if !args.yes {
        let group = offline::replay(read.state)?.group;
        if !group.is_formed() {
            return already_single(&args.data, member.is_some());
        }
        show_members(&group, member.as_ref());
        show_risk();
        return Ok(());
    }
    if !owner::preserve(&args.data, || detach(&disk, read)).with_context(|| format!("{at}"))? {
        return already_single(&args.data, member.is_some());
    }
    print_escaped!("{at} now belongs to a single master; start it with `dfs-master run --data {at}`");
    show_next_steps();
    Ok(())
}

fn already_single(dir: &Path, has_member_file: bool) -> anyhow::Result<()> {
    let at = dir.display();
    if has_member_file {
        bail!(
            "{at} has not received the group's metadata; use another master's directory, or \
             `dfs recover --from-servers`"
        );
    }
    print_escaped!("{at} already belongs to a single master; nothing was changed");
    Ok(())
}

fn show_members(group: &Group, member: Option<&Member>) {
    for (id, master) in &group.masters {
        let whose = if member.is_some_and(|member| member.id == *id) { "this" } else { "other" };
        print_escaped!("{whose} master: {} (ID {id}) at {}", master.name, master.address);
    }
    if let Some(why) = member.and_then(|member| member.retired.as_ref()) {
        print_escaped!("warning: this master has left the group, so its log is outdated: {why}");
    }
}

fn show_risk() {
    println!(
        "Nothing was changed. With --yes, this master becomes the cluster's only one:\n\
         - Changes that only the other masters stored are lost, even if clients saw them succeed.\n\
         - The other masters' directories must never be started again.\n\
         Use the survivor with the highest last term, and among those the highest last record."
    );
}

/// Prints how to get from a detached directory back to a group.
pub(super) fn show_next_steps() {
    println!(
        "The master starts on hold, because its log came from a group. Next:\n\
         1. Make sure that no former master can start again.\n\
         2. Run `dfs recover`, and end the hold with the command that it prints.\n\
         3. Add masters with `dfs join` (in an open cluster, `dfs-master join`), each with an empty directory.\n\
         To replace the CA, run `dfs secure reset` before the start. Only a chunk server that has seen later records then causes a hold."
    );
}

/// Makes node 1 the only voter of the log that was read from `disk`. Returns false, and changes nothing, if the log is not
/// a group's.
pub(super) fn detach(disk: &RealDisk, read: Read<ReadOnly<RealDisk>>) -> anyhow::Result<bool> {
    let Some((at, image)) = offline::detach(read.state, start::term_skip()?)? else {
        return Ok(false);
    };
    let store = CheckpointStore::new(disk.clone(), read.log.identity());
    let mut writer = store.begin(at, image.conf(), image.sections())?;
    image.write(&mut |section, block| writer.block(section, block))?;
    // Only now, so that a full disk leaves the directory as it was.
    if disk.exists(member::PATH)? {
        disk.remove(member::PATH)?;
    }
    disk.sync_dir("")?;
    writer.finish()?;
    Ok(true)
}
