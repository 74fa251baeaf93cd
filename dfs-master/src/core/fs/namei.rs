//! Serves requests for names and attributes: turns changes into namespace commands, and answers reads from
//! the namespace.

use dfs_proto::admin::Severity;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{self, FsStats};
use dfs_proto::protect::{OPEN_FILES_MAX, RemoveName, Remover, StatfsAt};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;

use super::context::Context;
use super::dir_views::listing_for;
use super::size_query::WriterSize;
use super::space::limit_stats;
use crate::core::Core;
use crate::core::cluster::liveness::Liveness;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, Client, decode};
use crate::core::state::command::Command;
use crate::core::state::namespace::{Caller as By, Namespace};
use crate::core::state::ops::{self, NsCommand};

/// Running servers find a new leader within this time.
const SERVERS_BACK_MS: u64 = 3_000;
/// The free inodes that statfs reports. There is no limit, but applications expect a number.
const FREE_INODES: u64 = 1 << 40;

/// Returns the command for a request that changes names or attributes, or `None` for a read.
fn command_of(ns: &Namespace, op: Op, body: &[u8], now: Timespec) -> Result<Option<NsCommand>, Status> {
    Ok(Some(match op {
        Op::Mkdir => {
            let meta::Mkdir { parent, name, mode, umasked, creds } = decode(body)?;
            let mode = ns.new_mode(parent, mode, umasked);
            NsCommand::Mkdir(ops::Mkdir { parent, name, mode, now, by: By::from(&creds) })
        }
        Op::Mknod => {
            let meta::Mknod { parent, name, kind, mode, umasked, rdev, creds } = decode(body)?;
            let mode = ns.new_mode(parent, mode, umasked);
            NsCommand::Mknod(ops::Mknod { parent, name, kind, mode, rdev, now, by: By::from(&creds) })
        }
        Op::Symlink => {
            let meta::Symlink { parent, name, target, creds } = decode(body)?;
            NsCommand::Symlink(ops::Symlink { parent, name, target, now, by: By::from(&creds) })
        }
        Op::Link | Op::LinkUnnamed => {
            let meta::Link { ino, parent, name, creds } = decode(body)?;
            let link = ops::Link { ino, parent, name, now, by: By::from(&creds) };
            if op == Op::Link { NsCommand::Link(link) } else { NsCommand::LinkUnnamed(link) }
        }
        Op::Rename | Op::RenameWhiteout => {
            let meta::Rename { parent, name, new_parent, new_name, mode, creds } = decode(body)?;
            let by = By::from(&creds);
            let rename = ops::Rename { parent, name, new_parent, new_name, mode, now, by };
            if op == Op::Rename { NsCommand::Rename(rename) } else { NsCommand::RenameWhiteout(rename) }
        }
        Op::Setxattr => {
            let meta::Setxattr { ino, name, value, mode, creds } = decode(body)?;
            NsCommand::Setxattr(ops::Setxattr { ino, name, value, mode, now, by: By::from(&creds) })
        }
        Op::Removexattr => {
            let meta::Removexattr { ino, name, creds } = decode(body)?;
            NsCommand::Removexattr(ops::Removexattr { ino, name, now, by: By::from(&creds) })
        }
        _ => return Ok(None),
    }))
}

/// Returns the remover to record in the trash. `open` are the files that its process has open for writing.
pub(super) fn remover_in(
    cx: &Context<'_>,
    parent: Ino,
    remover: Option<Remover>,
    has_listed: bool,
    open: &[Ino],
) -> Option<Remover> {
    let ns = &cx.state.ns;
    let remover = remover.filter(|_| ns.retention(parent) > 0)?;
    let is_in_parent = |ino: &Ino| ns.inodes.get(*ino).is_some_and(|it| it.nlink > 0 && it.parent == parent);
    let has_open_file = open.iter().take(OPEN_FILES_MAX).any(is_in_parent);
    Some(if has_open_file { remover.with_open_file(has_listed) } else { remover })
}

impl Core {
    pub(crate) fn name_request(&mut self, client: &Client, body: &[u8]) -> Result<(), Status> {
        if matches!(client.caller.op, Op::Unlink | Op::Rmdir) {
            return self.remove_name(client, decode(body)?);
        }
        match command_of(&self.state.ns, client.caller.op, body, self.now.wall)? {
            Some(NsCommand::LinkUnnamed(link))
                if !self.coherence.grants().is_open(link.ino, client.session, false) =>
            {
                Err(Status::NotFound)
            }
            Some(command) => self.change_by(client, command, None),
            None => self.name_read(client, body, WriterSize::NotQueried),
        }
    }

    /// Serves an unlink or an rmdir, whose requests are alike.
    fn remove_name(&mut self, client: &Client, request: RemoveName<false>) -> Result<(), Status> {
        let RemoveName { parent, name, creds, remover, has_listed, open } = request;
        let (now, by) = (self.now.wall, By::from(&creds));
        let remover = remover_in(&self.fs_context(), parent, remover, has_listed, &open);
        if client.caller.op != Op::Rmdir {
            return self.change_by(client, NsCommand::Unlink(ops::Unlink { parent, name, now, by }), remover);
        }
        let dir = self.state.ns.child(parent, &name).map(|(dir, _)| dir);
        let result = self.change_by(client, NsCommand::Rmdir(ops::Rmdir { parent, name, now, by }), remover);
        if let Some(dir) =
            dir.filter(|dir| result == Err(Status::NotEmpty) && self.state.ns.entry_count(*dir) == Ok(0))
        {
            self.explain_kept_directory(dir);
        }
        result
    }

    /// Records that only snapshots keep a directory, which the errno cannot say. Retries add no further event.
    fn explain_kept_directory(&mut self, dir: Ino) {
        let message = format!(
            "{} is empty, but cannot be removed while it has snapshots; see `dfs snapshot remove --all`",
            self.path_label(dir)
        );
        if !self.has_event(&message) {
            self.event(Severity::Info, "rmdir-refused", &message);
        }
    }

    /// Checks a change of the namespace and proposes it. `remover` is recorded in the trash.
    pub(super) fn change_by(
        &mut self,
        client: &Client,
        command: NsCommand,
        remover: Option<Remover>,
    ) -> Result<(), Status> {
        self.fs_decide(|fs, cx| fs.check_change(cx, client, &command))?;
        if let NsCommand::Setxattr(op) = &command {
            self.check_unpromised(self.state.ns.newly_allocated(op)?)?;
        }
        let caller = Caller { dirs: command.parents(), ..client.caller };
        let command = match remover {
            Some(remover) => Command::Remove { command, remover },
            None => Command::Ns(command),
        };
        self.propose(client.origin, command, Then::Reply(caller)).map(drop)
    }

    /// Serves a read of names or attributes. `size` is the result of a size query to the file's writer.
    pub(super) fn name_read(&mut self, client: &Client, body: &[u8], size: WriterSize) -> Result<(), Status> {
        let (caller, ns) = (client.caller, &self.state.ns);
        match caller.op {
            Op::Lookup => {
                let meta::Lookup { parent, name, creds } = decode(body)?;
                let attr = ns.lookup(parent, &name, &By::from(&creds))?;
                self.replication.remember_name(attr.kind, attr.ino, &name);
                if let Some(attr) = self.with_writer_size(client, body, attr, size) {
                    self.reply_with_lease(caller, &attr, [attr.ino, parent]);
                }
            }
            Op::MapRead => self.map_read(client, body, size)?,
            Op::LeaseDir => self.lease_dir(client, body, size)?,
            Op::Getattr => {
                let meta::Getattr { ino } = decode(body)?;
                let attr = ns.getattr(ino)?;
                if let Some(attr) = self.with_writer_size(client, body, attr, size) {
                    self.reply_with_lease(caller, &attr, [ino]);
                    // A reader whose kernel has the pages sends nothing else.
                    self.offer_grant(ino, client.session);
                }
            }
            Op::Readlink => self.reply(caller, &self.state.ns.readlink(decode::<meta::Readlink>(body)?.ino)?),
            Op::Readdir => {
                let request @ meta::Readdir { dir, .. } = decode(body)?;
                let listing = listing_for(&self.fs_context(), client, request)?;
                let with_attrs =
                    listing.entries.iter().filter(|entry| entry.attr.is_some()).map(|entry| entry.ino);
                self.reply_with_listing(client, &listing, dir, with_attrs);
            }
            Op::Getxattr => {
                let meta::Getxattr { ino, name } = decode(body)?;
                self.reply(caller, &self.state.ns.getxattr(ino, &name)?);
            }
            Op::Listxattr => {
                self.reply(caller, &self.state.ns.listxattr(decode::<meta::Listxattr>(body)?.ino)?)
            }
            Op::Statfs | Op::StatfsAt => {
                if self.may_have_more_space() {
                    return Err(Status::Recovering);
                }
                let ino = match caller.op {
                    Op::StatfsAt => decode::<StatfsAt>(body)?.ino,
                    _ => self.engine.link(caller.conn).map_or(Ino::ROOT, |link| link.root),
                };
                self.reply(caller, &limit_stats(&self.state.ns, self.statfs(), ino));
            }
            _ => return Err(Status::UnknownOp),
        }
        Ok(())
    }

    /// Returns whether a new leader still awaits the first heartbeat of some server. Without it the cluster may look full.
    fn may_have_more_space(&self) -> bool {
        let now = self.now.mono;
        let mut unreported = self.cluster.servers().iter().filter(|(_, live)| !live.has_heartbeat);
        let is_young = now.ms_since(self.engine.elected()) < SERVERS_BACK_MS;
        (is_young || self.space().0 == 0)
            && unreported.any(|(_, live)| live.liveness(now) == Liveness::Unresponsive)
    }

    /// Fails with `NoSpace` if `bytes` exceeds the free space that fallocate(2) has not reserved.
    pub(super) fn check_unpromised(&self, bytes: u64) -> Result<(), Status> {
        let is_refused = bytes > 0 && self.statfs().free_bytes < bytes && !self.may_have_more_space();
        if is_refused { Err(Status::NoSpace) } else { Ok(()) }
    }

    fn statfs(&self) -> FsStats {
        let (total, free) = (self.space().0, self.available_bytes());
        let goal = u64::try_from(self.state.goal()).unwrap_or(1).max(1);
        FsStats {
            total_bytes: total / goal,
            free_bytes: (free / goal).saturating_sub(self.state.ns.promised_bytes()),
            inodes: self.state.ns.counts().inodes,
            free_inodes: FREE_INODES,
        }
    }
}
