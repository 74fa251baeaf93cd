//! Adjusts random commands so that most of them find their target. Numbers become existing inodes of the required kind,
//! and names become entries of their directory.

use dfs_master::core::state::ops::{Bind, Condition, NsCommand, Publish, Rmdir, Stage, Unlink};
use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::meta::{FileKind, Name};

use crate::model::Model;

/// The kind of inode that a command needs.
#[derive(Clone, Copy, PartialEq)]
enum Wanted {
    Dir,
    File,
    Any,
}

/// One number in 16 is left unchanged, and is usually no inode. One in 4 may become an inode of any kind.
fn aim_ino(model: &Model, ino: &mut Ino, wanted: Wanted) {
    let pick = ino.0;
    if pick % 16 == 15 {
        return;
    }
    let fits = |kind: FileKind| match wanted {
        Wanted::Dir => kind == FileKind::Dir,
        Wanted::File => kind == FileKind::File,
        Wanted::Any => true,
    };
    let loose = pick % 4 == 3;
    let there: Vec<u64> =
        model.nodes.iter().filter(|(_, node)| loose || fits(node.kind)).map(|(ino, _)| *ino).collect();
    if !there.is_empty() {
        let at = usize::try_from(pick / 4).unwrap() % there.len();
        ino.0 = there[at];
    }
}

/// Maps two of the five plain names to entries of the directory.
fn aim_name(model: &Model, dir: Ino, name: &mut Name) {
    if !matches!(name.as_slice(), b"a" | b"b") {
        return;
    }
    let names: Vec<Vec<u8>> = model.children(dir.0).into_keys().collect();
    if !names.is_empty() {
        let at = usize::from(name[0]) % names.len();
        *name = names[at].clone().into();
    }
}

/// Maps 0 to 3 to the inode's epoch, 4 to the previous one, and 5 to the next.
fn aim_epoch(model: &Model, ino: Ino, epoch: &mut SizeEpoch) {
    let now = model.nodes.get(&ino.0).map_or(0, |node| node.epoch);
    epoch.0 = match epoch.0 {
        4 => now.saturating_sub(1),
        5 => now + 1,
        _ => now,
    };
}

fn aim_chunk(model: &Model, op: &mut dfs_master::core::state::ops::Share) {
    let having = model.nodes.iter().find(|(_, node)| !node.chunks.is_empty());
    if let Some((ino, node)) = having.filter(|_| op.chunk.0 > 1) {
        let (index, chunk) = node.chunks.first_key_value().unwrap();
        (op.from, op.from_index.0, op.chunk) = (Ino(*ino), *index, *chunk);
    }
}

fn aim_stage(model: &Model, op: &mut Stage) {
    aim_ino(model, &mut op.parent, Wanted::Dir);
    op.name.iter_mut().for_each(|name| aim_name(model, op.parent, name));
}

/// Most publishes get a file without a name, and half of them a regular file to replace, which most conditions match.
fn aim_publish(model: &Model, op: &mut Publish) {
    let pick = op.ino.0;
    let is_file = |ino: &u64| model.nodes[ino].kind == FileKind::File;
    aim_ino(model, &mut op.ino, Wanted::File);
    aim_ino(model, &mut op.parent, Wanted::Dir);
    aim_name(model, op.parent, &mut op.name);
    let orphan = model.nodes.keys().rfind(|ino| is_file(ino) && model.nlink(**ino) == 0);
    if let Some(orphan) = orphan.filter(|_| pick % 8 != 7) {
        op.ino = Ino(*orphan);
    }
    if let Some(((dir, name), old)) = model.names.iter().find(|(_, ino)| is_file(ino)).filter(|_| pick < 32) {
        (op.parent, op.name) = (Ino(*dir), name.clone().into());
        if let Condition::Unchanged { ino, size, mtime } = &mut op.condition {
            let (attr, wrong) = (model.attr(*old), ino.0 % 8);
            *ino = Ino(*old + u64::from(wrong == 0));
            *size = attr.size + u64::from(wrong == 1);
            *mtime = if wrong == 2 { *mtime } else { attr.mtime };
        }
    }
}

/// Most binds get a file without a name.
fn aim_bind(model: &Model, op: &mut Bind) {
    let pick = usize::try_from(op.ino.0).unwrap();
    aim_ino(model, &mut op.ino, Wanted::File);
    aim_ino(model, &mut op.parent, Wanted::Dir);
    let is_staged = |ino: &&u64| model.nodes[ino].kind == FileKind::File && model.nlink(**ino) == 0;
    let staged: Vec<&u64> = model.nodes.keys().filter(is_staged).collect();
    if !staged.is_empty() && pick % 8 != 7 {
        op.ino = Ino(*staged[pick / 8 % staged.len()]);
    }
}

pub(crate) fn aim(model: &Model, mut command: NsCommand) -> NsCommand {
    let dir = |ino: &mut Ino| aim_ino(model, ino, Wanted::Dir);
    let file = |ino: &mut Ino| aim_ino(model, ino, Wanted::File);
    let any = |ino: &mut Ino| aim_ino(model, ino, Wanted::Any);
    match &mut command {
        NsCommand::Create(op) => dir(&mut op.parent),
        NsCommand::CreateUnnamed(op) => dir(&mut op.parent),
        NsCommand::Stage(op) => aim_stage(model, op),
        NsCommand::Publish(op) => aim_publish(model, op),
        NsCommand::Bind(op) => aim_bind(model, op),
        NsCommand::Mkdir(op) => dir(&mut op.parent),
        NsCommand::Mknod(op) => dir(&mut op.parent),
        NsCommand::Symlink(op) => dir(&mut op.parent),
        NsCommand::Link(op) | NsCommand::LinkUnnamed(op) => {
            dir(&mut op.parent);
            file(&mut op.ino);
        }
        NsCommand::Unlink(Unlink { parent, name, .. })
        | NsCommand::UnlinkIf(Unlink { parent, name, .. }, _)
        | NsCommand::Rmdir(Rmdir { parent, name, .. }) => {
            dir(parent);
            aim_name(model, *parent, name);
        }
        NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => {
            dir(&mut op.parent);
            dir(&mut op.new_parent);
            aim_name(model, op.parent, &mut op.name);
            aim_name(model, op.new_parent, &mut op.new_name);
        }
        NsCommand::Setattr(op) => any(&mut op.ino),
        NsCommand::Truncate(op) => file(&mut op.ino),
        NsCommand::TruncateIntent(op) => file(&mut op.ino),
        NsCommand::Trim(_) => unreachable!("`core_flows` tests it"),
        NsCommand::TruncateFinal(op) => {
            file(&mut op.ino);
            let waiting = model.nodes.iter().find(|(_, node)| node.intent.is_some());
            if let Some((ino, _)) = waiting.filter(|_| op.size_epoch.0 > 0) {
                op.ino = Ino(*ino);
            }
            aim_epoch(model, op.ino, &mut op.size_epoch);
        }
        NsCommand::Commit(op) => {
            file(&mut op.ino);
            aim_epoch(model, op.ino, &mut op.size_epoch);
        }
        NsCommand::SetChunk(op) => file(&mut op.ino),
        NsCommand::ClearChunk(op) => {
            file(&mut op.ino);
            let chunks = model.nodes.get(&op.ino.0).map(|node| &node.chunks);
            let first = chunks.and_then(|chunks| chunks.first_key_value());
            if let Some((index, chunk)) = first.filter(|_| op.chunk.0 > 1) {
                (op.index.0, op.chunk) = (*index, *chunk);
            }
        }
        NsCommand::Setxattr(op) => any(&mut op.ino),
        NsCommand::Removexattr(op) => {
            any(&mut op.ino);
            let having = model.nodes.iter().find(|(_, node)| !node.xattrs.is_empty());
            if let Some((ino, node)) = having.filter(|_| op.name.ends_with(b".a")) {
                op.ino = Ino(*ino);
                op.name = node.xattrs.keys().next().unwrap().clone().into();
            }
        }
        NsCommand::FreeInodes(op) => op.inos.iter_mut().for_each(any),
        NsCommand::Share(op) => {
            file(&mut op.ino);
            aim_epoch(model, op.ino, &mut op.size_epoch);
            aim_chunk(model, op);
        }
    }
    command
}
