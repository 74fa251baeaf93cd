//! The final checks, which are small or depend on all the others: the cluster record, sessions, servers and counters.

use dfs_proto::admin::FindingKind;
use dfs_proto::ids::{Ino, ServerNum};

use super::book::Book;
use crate::core::state::State;
use crate::core::state::chunks::MEMBERS_MAX;
use crate::core::state::namespace::INO_END;
use crate::core::state::sessions::REPLY_CACHE_MAX;

pub(super) fn check(state: &State, book: &mut Book) {
    cluster(state, book);
    sessions(state, book);
    dir_grants(state, book);
    servers(state, book);
    auxiliary_tables(state, book);
    counters(state, book);
}

fn cluster(state: &State, book: &mut Book) {
    let mut find = |kind, what: String| book.find(kind, "the cluster".to_owned(), what);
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
        if id > state.sessions.last() {
            find(
                FindingKind::Id,
                format!("its number is above the last one allocated, {}", state.sessions.last()),
            );
        }
        if session.cached_replies() as u64 > REPLY_CACHE_MAX {
            find(
                FindingKind::Session,
                format!("caches {} replies, over the limit of {REPLY_CACHE_MAX}", session.cached_replies()),
            );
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
        if server.num == ServerNum(0) || server.num > state.servers.last() {
            find(
                FindingKind::Id,
                format!("its number is above the last one allocated, {}", state.servers.last()),
            );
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
        book.find_chunk(FindingKind::Chunk, *chunk, "is marked as hot but does not exist".to_owned());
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
    let looked = book.looked;
    let counts = [
        ("inodes", state.ns.inodes.len(), looked.inodes),
        ("directories", state.ns.directory_count, book.directories),
        ("chunks", state.chunks.len(), looked.chunks),
        ("tombstones", state.tombstones.len(), looked.tombstones),
    ];
    for (what, recorded, counted) in counts {
        if recorded != counted {
            book.find(
                FindingKind::Counter,
                what.to_owned(),
                format!("counter {recorded}, counted {counted}"),
            );
        }
    }
    if state.ns.goals.counts() != book.goals {
        let what = format!("counter {:?}, counted {:?}", state.ns.goals.counts(), book.goals);
        book.find(FindingKind::Counter, "goals".to_owned(), what);
    }
    if let Some(index) = state.running_hash.mismatch() {
        let what = format!("state hash mismatch at record {index}");
        book.find(FindingKind::Counter, "the log".to_owned(), what);
    }
    let mut servers: Vec<ServerNum> = book.replicas.keys().copied().collect();
    servers.extend(state.chunks.replica_counts().map(|(server, _)| server));
    servers.sort_unstable();
    servers.dedup();
    for server in servers {
        let (recorded, counted) =
            (state.chunks.replicas_on(server), book.replicas.get(&server).copied().unwrap_or(0));
        if recorded != counted {
            let what = format!("counter {recorded}, counted {counted}");
            book.find(FindingKind::Counter, format!("replicas on {server}"), what);
        }
    }
}
