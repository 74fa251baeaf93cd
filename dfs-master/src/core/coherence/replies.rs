//! The replies that several folders share. One that carries attributes also grants a metadata lease.

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{self, Done};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use serde::Serialize;

use crate::core::Core;
use crate::core::engine::request::{Caller, Client};
use crate::core::io::After;
use crate::core::state::command::CommandResult;

impl Core {
    /// Like [`Core::reply`], as the last step of a handler that can fail.
    pub(crate) fn respond<T: Serialize, E>(&mut self, to: Caller, message: &T) -> Result<(), E> {
        self.reply(to, message);
        Ok(())
    }

    pub(crate) fn reply_or_fail<T: Serialize>(&mut self, to: Caller, result: Result<T, Status>) {
        match result {
            Ok(message) => self.reply(to, &message),
            Err(status) => self.fail(to, status),
        }
    }

    /// Replies once the record `index` is durable, so that a power cut cannot undo the result.
    pub(crate) fn reply_after<T: Serialize>(&mut self, to: Caller, message: &T, index: LogIndex) {
        self.reply_at(to, message, index, self.after_durable(index));
    }

    /// Replies once all applied records are durable.
    pub(crate) fn reply_when_durable<T: Serialize>(&mut self, to: Caller, message: &T) {
        self.reply_after(to, message, self.state.applied);
    }

    /// Like [`Core::reply`], and grants a lease on these inodes.
    pub(crate) fn reply_with_lease<T: Serialize>(
        &mut self,
        to: Caller,
        message: &T,
        inos: impl IntoIterator<Item = Ino>,
    ) {
        self.reply_with_lease_at(to, message, inos, self.state.applied, After::Now);
    }

    /// Replies with a listing, and leases the directory and these entries. In a busy directory it leases nothing, because each
    /// removal would then call back every client that has listed it.
    pub(crate) fn reply_with_listing<T: Serialize>(
        &mut self,
        client: &Client,
        message: &T,
        dir: Ino,
        entries: impl Iterator<Item = Ino>,
    ) {
        if self.is_busy_for(dir, client.session) {
            self.reply(client.caller, message);
        } else {
            self.reply_with_lease(client.caller, message, entries.chain([dir]));
        }
    }

    /// Replies with the result of an applied command.
    pub(crate) fn reply_with_result(
        &mut self,
        caller: Caller,
        answer: &CommandResult,
        index: LogIndex,
        durable: bool,
    ) {
        let after = if durable { self.after_durable(index) } else { After::Now };
        match answer {
            CommandResult::Failed(status) => self.fail(caller, *status),
            CommandResult::Attr(attr) if caller.op == Op::Mkdir => {
                let made = meta::MadeDir { attr: *attr, watched: false };
                self.reply_with_lease_at(caller, &made, [attr.ino], index, after);
            }
            CommandResult::Attr(attr) | CommandResult::Created(attr) => {
                self.reply_with_lease_at(caller, attr, [attr.ino], index, after);
            }
            CommandResult::Removed(removed) => self.reply_with_lease_at(caller, removed, [], index, after),
            CommandResult::Renamed(renamed) if caller.op == Op::Publish => {
                match self.state.ns.getattr(renamed.ino) {
                    Ok(attr) => {
                        let published = meta::Published { attr, replaced: renamed.replaced };
                        self.reply_with_lease_at(caller, &published, [attr.ino], index, after);
                    }
                    // A late retry, after the file was deleted and its handle released.
                    Err(_) => self.fail(caller, Status::BadHandle),
                }
            }
            CommandResult::Renamed(renamed) => self.reply_with_lease_at(caller, renamed, [], index, after),
            CommandResult::Done
            | CommandResult::Placed(_)
            | CommandResult::Session(_)
            | CommandResult::Server(_)
            | CommandResult::Applied { .. }
            | CommandResult::Staged(_)
            | CommandResult::Intended => self.reply_with_lease_at(caller, &Done {}, [], index, after),
        }
    }

    /// Like [`Core::reply_at`], and grants a lease on these inodes and on the directories that the request changed.
    fn reply_with_lease_at<T: Serialize>(
        &mut self,
        mut to: Caller,
        message: &T,
        inos: impl IntoIterator<Item = Ino>,
        index: LogIndex,
        after: After,
    ) {
        let flags = self.grant_leases(&mut to, inos);
        self.reply_ok(to, message, index, after, flags);
    }
}
