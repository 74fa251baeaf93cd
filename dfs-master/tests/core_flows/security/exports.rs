//! Directory leases and grants of a client that is confined to an export.

use dfs_master::core::state::command::{Command, Record};
use dfs_master::core::state::namespace::SubtreeId;
use dfs_master::core::state::security::{Limits, SecurityCommand, Token};
use dfs_master::wal::entry::{EntryKind, LogEntry};
use dfs_proto::ids::{Ino, LogIndex, PrincipalId, SizeEpoch};
use dfs_proto::meta::{Change, CloseSession, Cover, FileKind, GrantDir, LeaseDir, Setattr};
use dfs_proto::security::{Authn, Fingerprint, Identity, NOBODY, PrincipalRole, Squash};
use dfs_proto::status::Status;

use crate::cluster::{now_at, set_size};
use crate::dir_site::{LEASE_MS, Site, batch, chmod, create, list};

/// Exports `site.dir` by appending records to the log. Both clients get new sessions, and `holder` is confined.
fn export(site: &mut Site, read_only: bool, squash: Squash) {
    let cluster = &mut site.cluster;
    for client in cluster.clients.clone() {
        cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    }
    let (hash, principal, role) = (Fingerprint([1; 32]), PrincipalId(2), PrincipalRole::Client);
    let limits = Limits { subtree: SubtreeId(1), read_only, squash, ..Limits::default() };
    let token = Token { role, name: None, limits, uses_left: 1, expires_s: i64::MAX, revoked: false };
    for command in [
        SecurityCommand::BeginSubtree { root: site.dir, token: hash },
        SecurityCommand::AddToken { hash, token },
        SecurityCommand::Join { token: hash, principal, name: "guest".into() },
    ] {
        let record =
            Record { origin: None, wall: now_at(cluster.now_ms).wall, command: Command::Security(command) };
        let last = cluster.entries.last().unwrap().id();
        let (index, data) = (LogIndex(last.index.0 + 1), record.encode().into());
        cluster.entries.push(LogEntry { index, term: last.term, kind: EntryKind::Command, data });
    }
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(2 * LEASE_MS);
    let identity = Identity { cluster: cluster.config.cluster, role, principal, generation: 1 };
    (site.holder, site.other) = (cluster.client_as(Authn::Principal(identity)), cluster.client());
}

#[test]
fn grants_and_steps_stay_inside_the_export() {
    let mut site = Site::new();
    let (sub, outside) = (site.mkdir(site.dir, "sub"), site.mkdir(Ino::ROOT, "outside"));
    export(&mut site, false, Squash::None);
    assert_eq!(site.grant(site.dir), None, "the export's root");
    assert_eq!(site.cluster.call(site.holder.conn, &GrantDir { dir: outside }), Err(Status::Stale));
    assert_eq!(site.cluster.call(site.holder.conn, &list(outside)), Err(Status::Stale));
    let staged = site.stage();
    for step in [create(staged, outside, "f", FileKind::File), chmod(outside, 0)] {
        site.grant(sub).unwrap();
        assert_eq!(site.apply([step]), Some((0, Status::NotPermitted)));
    }
}

#[test]
fn read_only_export_gets_no_grant() {
    let mut site = Site::new();
    let dir = site.mkdir(site.dir, "sub");
    export(&mut site, true, Squash::None);
    assert_eq!(site.cluster.call(site.holder.conn, &GrantDir { dir }), Err(Status::ReadOnly));
    assert_eq!(site.cluster.call(site.holder.conn, &batch([chmod(dir, 0)])), Err(Status::ReadOnly));
}

#[test]
fn queued_changes_are_squashed() {
    let mut site = Site::new();
    let dir = site.mkdir(site.dir, "sub");
    export(&mut site, false, Squash::Root);
    site.grant(dir).unwrap();
    let ino = site.stage();
    assert_eq!(
        site.apply([create(ino, dir, "f", FileKind::File), chmod(dir, 0)]),
        Some((1, Status::NotPermitted))
    );
    assert_eq!(site.cluster.core.state().ns.getattr(ino).unwrap().uid, NOBODY);
}

#[test]
fn squashed_client_gets_locations_only_of_files_that_it_can_open() {
    for (dir_mode, file_mode, is_readable) in
        [(0o755, 0o644, true), (0o744, 0o644, false), (0o755, 0o600, false)]
    {
        let mut site = Site::new();
        let dir = site.mkdir(site.dir, "sub");
        site.grant(dir).unwrap();
        let opened = site.stage_file();
        let (ino, location) = (opened.attr.ino, opened.first.unwrap());
        site.cluster.write(&location, 1, 11);
        let commit =
            Change::Commit { ino, size_epoch: SizeEpoch(0), size_at_least: Some(10), sets_mtime: true };
        assert_eq!(site.apply([create(ino, dir, "f", FileKind::File), commit, chmod(ino, file_mode)]), None);
        site.cluster
            .call(site.holder.conn, &Setattr { mode: Some(dir_mode), size: None, ..set_size(dir, 0) })
            .unwrap();
        export(&mut site, false, Squash::Root);
        site.cluster.until(60_000, |cluster| !cluster.meta(location.chunk()).open);
        let view = site.cluster.call(site.holder.conn, &list(dir)).unwrap();
        let [child] = &view.children[..] else { panic!("{view:?}") };
        assert_eq!(
            (child.first.is_some(), child.cover.has(Cover::DATA)),
            (is_readable, is_readable),
            "{child:?}"
        );
        let found = site.cluster.call(site.holder.conn, &LeaseDir { name: Some("f".into()), ..list(dir) });
        let expected = if dir_mode == 0o744 { Err(Status::Access) } else { Ok(is_readable) };
        assert_eq!(found.map(|view| view.found.unwrap().first.is_some()), expected);
    }
}
