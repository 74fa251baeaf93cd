//! Pauses the clients that may buffer writes or have mappings in a tree, and waits until they have flushed.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::Done;
use dfs_proto::planted;
use dfs_proto::protect::{Pause, Paused, Unpause};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Client;
use crate::core::io::ConnId;
use crate::core::state::State;

/// Files in one message.
const INOS_MAX: usize = 8192;
const REPEAT_MS: u64 = 1_000;
/// A client that has not answered by then may predate pauses, so its grants are recalled instead.
const RECALL_AFTER_MS: u64 = 2_000;
/// A client that has sent nothing for this long is no longer waited for.
const UNRESPONSIVE_MS: u64 = 8_000;

#[derive(Debug)]
struct Sent {
    session: SessionId,
    inos: Vec<Ino>,
    first: Micros,
    /// When and where it was last sent.
    last: Option<(Micros, ConnId)>,
    is_understood: bool,
    is_flushed: bool,
    /// It has a file whose flush cannot end. It stays in force, but a pause of its other files is awaited in its place.
    is_replaced: bool,
}

/// The pauses for one snapshot.
#[derive(Debug, Default)]
pub(super) struct Pauses {
    last_number: u64,
    sent: BTreeMap<u64, Sent>,
    covered: BTreeSet<(SessionId, Ino)>,
    /// The names of the paused clients. A session that ends takes its name with it.
    names: BTreeMap<SessionId, String>,
    unresponsive: BTreeSet<SessionId>,
    /// When the directory grants were first recalled.
    recalled: Option<Micros>,
}

impl Pauses {
    fn add(&mut self, session: SessionId, inos: Vec<Ino>, first: Micros) {
        self.last_number += 1;
        let (is_understood, is_flushed, is_replaced) = (false, false, false);
        let sent = Sent { session, inos, first, last: None, is_understood, is_flushed, is_replaced };
        self.sent.insert(self.last_number, sent);
    }

    fn note_name(&mut self, state: &State, session: SessionId) {
        self.names.extend(state.sessions.get(session).map(|logged| (session, logged.name.to_string())));
    }

    /// Returns the names of the clients that did not respond.
    pub(super) fn unresponsive(&self) -> Vec<String> {
        let name = |session| self.names.get(session).cloned().unwrap_or_else(|| format!("session {session}"));
        self.unresponsive.iter().map(name).collect()
    }
}

impl Core {
    /// Pauses the clients that may cache changes below `root` and are not paused yet.
    pub(super) fn pause_writers(&mut self, root: Ino) {
        let pauses = &mut self.protection.barrier.pauses;
        let mut inos: BTreeMap<SessionId, Vec<Ino>> = BTreeMap::new();
        for key @ (session, ino) in
            self.coherence.grants().caching_writers().filter(|_| !planted!(SnapshotSkipsPause))
        {
            if self.state.ns.is_below(root, ino) && pauses.covered.insert(key) {
                inos.entry(session).or_default().push(ino);
            }
        }
        for (session, inos) in inos {
            pauses.note_name(&self.state, session);
            inos.chunks(INOS_MAX).for_each(|part| pauses.add(session, part.to_vec(), self.now.mono));
        }
    }

    /// Stops waiting for the flush of files that cannot be written, and names their clients as unresponsive.
    fn skip_stuck_files(&mut self) {
        let (stuck, pauses) = (self.fs.stuck_files(), &mut self.protection.barrier.pauses);
        let mut replacements = Vec::new();
        for sent in pauses.sent.values_mut().filter(|sent| !sent.is_flushed && !sent.is_replaced) {
            if !stuck.is_empty() && sent.inos.iter().any(|ino| stuck.contains(ino)) {
                sent.is_replaced = true;
                let others = sent.inos.iter().copied().filter(|ino| !stuck.contains(ino));
                replacements.push((sent.session, others.collect()));
            }
        }
        for (session, inos) in replacements {
            pauses.unresponsive.insert(session);
            pauses.add(session, inos, self.now.mono);
        }
    }

    /// Sends and repeats the pauses. Returns whether every responsive client has flushed.
    pub(super) fn drive_pauses(&mut self) -> bool {
        self.skip_stuck_files();
        let mut all = std::mem::take(&mut self.protection.barrier.pauses.sent);
        let mut is_done = true;
        for (number, sent) in &mut all {
            is_done &= self.drive_pause(*number, sent);
        }
        self.protection.barrier.pauses.sent = all;
        is_done
    }

    fn drive_pause(&mut self, number: u64, sent: &mut Sent) -> bool {
        let (session, now) = (sent.session, self.now.mono);
        let Some((conn, heard)) = self.coherence.sessions().get(session).map(|live| (live.conn, live.heard))
        else {
            // Its buffered writes ended with the session.
            self.protection.barrier.pauses.unresponsive.extend((!sent.is_flushed).then_some(session));
            return true;
        };
        if sent.last.is_some_and(|(_, used)| Some(used) != conn) {
            // A pause ends with its connection.
            (sent.last, sent.first, sent.is_flushed) = (None, now, false);
        }
        if let Some(conn) = conn.filter(|_| sent.last.is_none_or(|(at, _)| now.ms_since(at) >= REPEAT_MS)) {
            sent.last = Some((now, conn));
            self.notify(conn, &Pause { number, inos: sent.inos.clone() });
        }
        let still_held = |core: &Core, ino: &Ino| core.coherence.grants().is_caching_writer(*ino, session);
        if sent.is_flushed || sent.is_replaced || !sent.inos.iter().any(|ino| still_held(self, ino)) {
            return true;
        }
        if !sent.is_understood && now.ms_since(sent.first) >= RECALL_AFTER_MS {
            sent.inos.iter().for_each(|ino| self.recall_write_grant(*ino, session));
        }
        let is_unresponsive = now.ms_since(heard.max(sent.first)) >= UNRESPONSIVE_MS;
        self.protection.barrier.pauses.unresponsive.extend(is_unresponsive.then_some(session));
        is_unresponsive
    }

    /// Recalls the directory grants below `root`. Returns whether every responsive client has returned them.
    pub(super) fn recall_dir_grants(&mut self, root: Ino) -> bool {
        let (holders, now) = (self.fs_decide(|fs, cx| fs.recalls().recall_tree(cx, root)), self.now.mono);
        // The close of such a file has returned, and the master itself decides its size.
        let is_resolving =
            self.state.dir_grants.all_unconfirmed().any(|(ino, _)| self.state.ns.is_below(root, ino));
        let pauses = &mut self.protection.barrier.pauses;
        let since = *pauses.recalled.get_or_insert(now);
        let mut is_done =
            holders.is_empty() || !self.engine.continuations().any(|then| matches!(then, Then::Changes(_)));
        for session in holders {
            pauses.note_name(&self.state, session);
            let heard = self.coherence.sessions().get(session).map_or(since, |live| live.heard.max(since));
            if now.ms_since(heard) >= UNRESPONSIVE_MS {
                pauses.unresponsive.insert(session);
            } else {
                is_done = false;
            }
        }
        (is_done && !is_resolving) || planted!(SnapshotSkipsDirRecall)
    }

    pub(crate) fn paused(&mut self, client: &Client, report: Paused) -> Result<(), Status> {
        let Paused { number, flushed } = report;
        let barrier = &mut self.protection.barrier;
        let is_ours = |sent: &&mut Sent| sent.last.is_some_and(|(_, conn)| conn == client.caller.conn);
        if let Some(sent) = barrier.pauses.sent.get_mut(&number).filter(is_ours) {
            (sent.is_understood, sent.is_flushed) = (true, sent.is_flushed || flushed);
            barrier.wake();
        }
        self.respond(client.caller, &Done {})
    }

    pub(super) fn end_pauses(&mut self) {
        let pauses = &mut self.protection.barrier.pauses;
        let ended =
            std::mem::replace(pauses, Pauses { last_number: pauses.last_number, ..Pauses::default() });
        let sessions: BTreeSet<SessionId> = ended.sent.values().map(|sent| sent.session).collect();
        sessions.into_iter().for_each(|session| self.notify_session(session, &Unpause {}));
    }
}
