//! Resolves the pending sizes of clients that have failed (see `state::pending_sizes`). Requests for such a file wait meanwhile.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::units::Micros;

use super::Fs;
use super::context::{Action, Context};
use crate::core::state::command::Command;
use crate::core::state::dir_grants::DirCommand;

/// The interval of attempts for one file.
const RETRY_MS: u64 = 100;
/// How long a file waits for its chunk's servers. This exceeds the time in which a recovery excludes a dead one.
const FORCE_AFTER_MS: u64 = 60_000;

/// The files that are being resolved, each with the times of the first and the last attempt.
#[derive(Debug, Default)]
pub(super) struct Resolutions(BTreeMap<Ino, (Micros, Micros)>);

impl Fs {
    pub(crate) fn pending_sizes_tick(&mut self, cx: &mut Context<'_>) {
        let (now, grants) = (cx.now.mono, &cx.state.dir_grants);
        self.resolutions.0.retain(|ino, _| grants.unconfirmed(*ino).is_some());
        let files: Vec<_> = grants.all_unconfirmed().map(|(ino, pending)| (ino, pending.chunk)).collect();
        let mut open = Vec::new();
        for (ino, chunk) in files {
            let (first, last) = self.resolutions.0.entry(ino).or_insert((now, Micros(0)));
            if now.ms_since(*last) < RETRY_MS {
                continue;
            }
            *last = now;
            let is_forced = now.ms_since(*first) >= FORCE_AFTER_MS;
            if !is_forced && cx.state.chunks.get(chunk).is_some_and(|meta| meta.open) {
                open.push(chunk);
            } else {
                cx.push(Action::Propose(Box::new(Command::Dirs(DirCommand::Resolve { ino, is_forced }))));
            }
        }
        cx.push(Action::Finalize(open));
    }
}
