//! Listings in key order: their selection, their bounds, and large directories in snapshots and checkpoints.

use dfs_master::core::state::State;
use dfs_master::core::state::command::{Command, CommandResult};
use dfs_master::core::state::namespace::Namespace;
use dfs_master::core::state::ops::{Create, NsCommand, Unlink};
use dfs_master::core::state::protect::{NewSnapshot, ProtectCommand};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{KeyEntry, ListKeys, Name, READDIR_MAX};
use dfs_proto::protect::{SNAPSHOTS_DIR, SnapshotKind};

use crate::support::{at, genesis, log, reloaded, root};

pub(crate) fn all(dir: Ino) -> ListKeys {
    let none = || Name::from("");
    ListKeys { dir, from: none(), prefix: none(), delimiter: none(), max: u32::MAX, xattr: None }
}

/// Returns all pages.
pub(crate) fn list(ns: &Namespace, mut request: ListKeys) -> Vec<Vec<KeyEntry>> {
    let mut pages = Vec::new();
    loop {
        let page = ns.list_keys(&request).unwrap();
        pages.push(page.entries);
        let Some(next) = page.next else { return pages };
        request.from = next;
    }
}

fn keys(state: &State, request: ListKeys) -> Vec<Vec<u8>> {
    list(&state.ns, request).concat().iter().map(KeyEntry::key).collect()
}

fn create(state: &mut State, name: &[u8]) {
    let create = Create { parent: Ino::ROOT, name: name.into(), mode: 0o644.into(), now: at(1), by: root() };
    assert!(matches!(log(state, Command::Ns(NsCommand::Create(create))), CommandResult::Attr(_)));
}

fn snapshot(state: &mut State, name: &str, token: u64) -> Ino {
    let (kind, writable, unresponsive) = (SnapshotKind::Manual, Vec::new(), Vec::new());
    let new =
        NewSnapshot { root: Ino::ROOT, name: name.into(), kind, token, writable, unresponsive, creator: 0 };
    assert_eq!(log(state, Command::Protect(ProtectCommand::CreateSnapshot(new))), CommandResult::Done);
    state.ns.snapshots().iter_from(0).last().unwrap().ino()
}

#[test]
fn delimiter_keeps_the_first_key_of_each_common_prefix() {
    let mut state = genesis();
    let names: [&[u8]; 9] =
        [b"a", b"a-", b"a-1", b"a-2-x", b"a-2-y", b"a.", b"b-1", b"\xff\xff1", b"\xff\xff2"];
    names.iter().for_each(|name| create(&mut state, name));
    let selected = |from: &str, prefix: &str, delimiter: &[u8]| {
        let (from, prefix, delimiter) = (from.into(), prefix.into(), delimiter.into());
        let keys = keys(&state, ListKeys { from, prefix, delimiter, max: 2, ..all(Ino::ROOT) });
        Vec::from_iter(keys.iter().map(|key| names.iter().position(|name| name == key).unwrap()))
    };
    assert_eq!(selected("", "", b"-"), [0, 1, 5, 6, 7, 8]);
    assert_eq!(selected("a-1", "a", b"-"), [2, 5]);
    assert_eq!(selected("", "a-", b"-"), [1, 2, 3]);
    assert_eq!(selected("b", "", b"\xff\xff"), [6, 7]);
    assert_eq!(selected("b", "a", b""), [0; 0]);
}

#[test]
fn large_directory_lists_in_snapshots_and_after_a_restart() {
    let (mut state, name) = (genesis(), |kind: &str, number: u32| format!("{kind}{number:04}").into_bytes());
    let old = Vec::from_iter((0..2 * READDIR_MAX + 1).map(|number| name("old", number)));
    old.iter().for_each(|name| create(&mut state, name));
    let frozen = snapshot(&mut state, "b", 1);
    let (removed, kept) = old.split_at(1500);
    for name in removed {
        let unlink = Unlink { parent: Ino::ROOT, name: name[..].into(), now: at(2), by: root() };
        log(&mut state, Command::Ns(NsCommand::Unlink(unlink)));
    }
    let new = Vec::from_iter((0..4 * READDIR_MAX).map(|number| name("new", number)));
    new.iter().for_each(|name| create(&mut state, name));
    snapshot(&mut state, "b-", 2);
    for state in [reloaded(&state), state] {
        assert_eq!(keys(&state, all(Ino::ROOT)), [&new, kept].concat());
        assert_eq!(keys(&state, all(frozen)), old);
        // The first page ends after the most keys that it may examine, all of which are newer.
        assert!(list(&state.ns, all(frozen)).iter().map(Vec::len).eq([0, 1024, 1024, 1]));
        let snapshots = state.ns.lookup(Ino::ROOT, SNAPSHOTS_DIR, &root()).unwrap().ino;
        assert_eq!(keys(&state, all(snapshots)), [&b"b-/"[..], b"b/"]);
    }
}
