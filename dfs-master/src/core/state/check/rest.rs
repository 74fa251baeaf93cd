//! The final checks, which are small or depend on all the others: the cluster record, sessions, servers and counters.

use std::collections::BTreeSet;

use dfs_proto::admin::FindingKind;
use dfs_proto::ids::{Ino, ServerNum};

use super::book::Book;
use super::cursor::Cursor;
use crate::core::state::State;
use crate::core::state::chunks::MEMBERS_MAX;
use crate::core::state::namespace::INO_END;
use crate::core::state::sessions::REPLY_CACHE_MAX;

pub(super) fn step(state: &State, book: &mut Book, _: &mut Cursor) -> bool {
    cluster(state, book);
    sessions(state, book);
    dir_grants(state, book);
    servers(state, book);
    auxiliary_tables(state, book);
    counters(state, book);
    super::protect::finish(&state.ns, book);
    true
}

fn cluster(state: &State, book: &mut Book) {
    let mut find = |kind, what: String| book.find(kind, "the cluster", what);
    if !state.ns.inodes.contains(Ino::ROOT) {
        find(FindingKind::Names, "has no root directory".to_owned());
    }
    if state.ns.next_ino > INO_END {
        find(FindingKind::Id, format!("inode numbers exceed the limit of {INO_END}"));
    }
    let Some(cluster) = state.cluster else {
        if state.applied.0 > 0 || !state.chunks.is_empty() || !state.tombstones.is_empty() {
            find(FindingKind::Id, "has records but was never initialized".to_owned());
        }
        return;
    };
    if cluster.chunk_size != state.ns.chunk_size {
        let (one, other) = (cluster.chunk_size.bytes(), state.ns.chunk_size.bytes());
        find(FindingKind::Id, format!("has two chunk sizes, {one} and {other} bytes"));
    }
    if cluster.goal == 0 || usize::from(cluster.goal) > MEMBERS_MAX {
        find(FindingKind::Id, format!("has a goal of {} replicas", cluster.goal));
    }
}

fn sessions(state: &State, book: &mut Book) {
    for (id, session) in state.sessions.iter() {
        book.looked.sessions += 1;
        let mut find = |kind, what: String| book.find(kind, format!("session {id}"), what);
        let (last, cached) = (state.sessions.last(), session.cached_replies());
        if id > last {
            find(FindingKind::Id, format!("its number is above the last one allocated, {last}"));
        }
        if cached as u64 > REPLY_CACHE_MAX {
            let what = format!("caches {cached} replies, over the limit of {REPLY_CACHE_MAX}");
            find(FindingKind::Session, what);
        }
        if session.caches_acknowledged_reply() {
            find(FindingKind::Session, "caches a reply that the client has acknowledged".to_owned());
        }
    }
}

fn dir_grants(state: &State, book: &mut Book) {
    for (dir, session) in state.dir_grants.iter() {
        let mut find = |what| book.find_ino(&state.ns, FindingKind::Session, dir, what);
        if state.sessions.get(session).is_none() {
            find(format!("is granted to session {session}, which does not exist"));
        }
        if state.ns.live_dir(dir).is_err() {
            find(format!("is granted to session {session}, but is not a directory with a name"));
        }
    }
}

fn servers(state: &State, book: &mut Book) {
    for server in state.servers.iter() {
        book.looked.servers += 1;
        let mut find = |kind, what: String| book.find(kind, format!("server {}", server.num), what);
        let last = state.servers.last();
        if server.num == ServerNum(0) || server.num > last {
            find(FindingKind::Id, format!("its number is above the last one allocated, {last}"));
        }
        let same = state.servers.by_id(server.info.id).is_some_and(|found| found.num == server.num);
        if !same {
            find(FindingKind::Id, format!("is not found by its identity {}", server.info.id));
        }
    }
}

/// Checks the chunks in the auxiliary tables. A chunk with accepted data loss must stay known. Otherwise a returning
/// replica would look like evidence of lost log records.
fn auxiliary_tables(state: &State, book: &mut Book) {
    for chunk in state.hot_chunks.iter().filter(|chunk| !state.chunks.contains(**chunk)) {
        book.find_chunk(FindingKind::Chunk, *chunk, "is marked as hot but does not exist");
    }
    for (chunk, servers) in state.accepted_losses.iter() {
        let mut find = |what: String| book.find_chunk(FindingKind::Chunk, *chunk, what);
        if !state.chunks.contains(*chunk) && state.tombstones.get(*chunk).is_none() {
            find("was discarded but has neither a file nor a tombstone".to_owned());
        }
        for server in servers.iter().filter(|server| state.servers.get(**server).is_none()) {
            find(format!("was discarded on {server}, which never registered"));
        }
    }
}

/// Compares each stored counter with the recount.
fn counters(state: &State, book: &mut Book) {
    book.compare("inodes", state.ns.inodes.len(), book.looked.inodes);
    book.compare("directories", state.ns.directory_count, book.directories);
    book.compare("chunks", state.chunks.len(), book.looked.chunks);
    book.compare("tombstones", state.tombstones.len(), book.looked.tombstones);
    book.compare("goals", state.ns.goals.counts(), book.goals);
    if let Some(index) = state.running_hash.mismatch() {
        book.find(FindingKind::Counter, "the log", format!("state hash mismatch at record {index}"));
    }
    let stored = state.chunks.replica_counts().map(|(server, _)| server);
    for server in BTreeSet::from_iter(book.replicas.keys().copied().chain(stored)) {
        let counted = book.replicas.get(&server).copied().unwrap_or(0);
        book.compare(format_args!("replicas on {server}"), state.chunks.replicas_on(server), counted);
    }
}
