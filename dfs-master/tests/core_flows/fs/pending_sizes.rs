//! The master decides the pending size of a failed client by the digest of its chunk (N4).

use dfs_proto::admin::EvictSession;
use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::meta::{Change, ChunkPlace, FileKind};

use crate::dir_site::{Site, create, lookup};

const SIZE: u64 = 1_000;
const DIGEST: u128 = 1 << 64 | 2;

/// Returns a site with the file `f`, whose size is pending. Its replicas have this digest, if any.
fn pending(written: Option<u128>) -> (Site, Ino, ChunkPlace) {
    let mut site = Site::granted();
    let opened = site.stage_file();
    let (ino, location) = (opened.attr.ino, opened.first.unwrap());
    let expect = Change::Expect { ino, chunk: location.chunk(), size: SIZE, digest: [1, 2] };
    assert_eq!(site.apply([create(ino, site.dir, "f", FileKind::File), expect]), None);
    assert_eq!(site.cluster.core.state().ns.getattr(ino).unwrap().size, 0);
    // The data lies beyond the end of the file, and must not be removed as uncommitted.
    site.cluster.servers.iter_mut().for_each(|server| server.extent = written.and(SIZE.try_into().ok()));
    written.into_iter().for_each(|digest| site.cluster.write(&location, 1, digest));
    (site, ino, location)
}

/// Lets the holder's session expire.
fn fail_holder(site: &mut Site) {
    let session = site.holder.session;
    site.cluster.muted.push(session);
    site.cluster.until(60_000, |cluster| cluster.core.state().sessions.get(session).is_none());
}

/// Waits for the decision, and returns the size that another client sees.
fn decided_size(site: &mut Site, limit_ms: u64) -> u64 {
    site.cluster.until(limit_ms, |cluster| cluster.core.state().dir_grants.is_empty());
    site.cluster.core.state().check().unwrap();
    site.cluster.call(site.other.conn, &lookup(site.dir, "f")).unwrap().size
}

#[test]
fn commit_confirms_a_pending_size() {
    let (mut site, ino, location) = pending(Some(DIGEST));
    let commit =
        Change::Commit { ino, size_epoch: SizeEpoch(0), size_at_least: Some(SIZE), sets_mtime: false };
    assert_eq!(site.apply([commit]), None);
    assert!(!site.cluster.core.state().dir_grants.expects(ino, location.chunk()));
    fail_holder(&mut site);
    assert_eq!(decided_size(&mut site, 0), SIZE);
}

#[test]
fn digest_decides_after_the_session_has_ended() {
    for (written, size) in [(Some(DIGEST), SIZE), (Some(DIGEST + 1), 0), (None, 0)] {
        let (mut site, _, location) = pending(written);
        fail_holder(&mut site);
        assert_eq!(decided_size(&mut site, 20_000), size, "{written:?}");
        site.cluster.run(60_000);
        assert_eq!(site.cluster.core.state().chunks.contains(location.chunk()), size > 0, "{written:?}");
    }
}

#[test]
fn state_passes_fsck_between_the_finalization_and_the_decision() {
    let (mut site, ino, location) = pending(Some(DIGEST));
    site.cluster.muted.push(site.holder.session);
    site.cluster.until(60_000, |cluster| cluster.core.state().chunks.get(location.chunk()).unwrap().written);
    let state = site.cluster.core.state();
    assert_eq!(state.ns.getattr(ino).unwrap().size, 0);
    state.check().unwrap();
}

#[test]
fn digest_decides_after_an_eviction_and_after_a_restart() {
    let (mut site, ..) = pending(Some(DIGEST));
    site.cluster.call(site.tool, &EvictSession { session: site.holder.session }).unwrap();
    assert_eq!(decided_size(&mut site, 50_000), SIZE);

    let (mut site, ..) = pending(Some(DIGEST));
    site.cluster.restart_from_checkpoint();
    site.cluster.rejoin_all();
    site.other = site.cluster.client();
    assert_eq!(decided_size(&mut site, 80_000), SIZE);
}

#[test]
fn file_gets_its_size_after_a_minute_if_its_servers_are_unreachable() {
    let (mut site, ino, location) = pending(Some(DIGEST + 1));
    location.members.iter().for_each(|member| site.cluster.kill(member.server));
    fail_holder(&mut site);
    site.cluster.run(59_000);
    assert!(site.cluster.core.state().dir_grants.unconfirmed(ino).is_some());
    let req = site.cluster.start(site.other.conn, &lookup(site.dir, "f"));
    assert_eq!(site.status(site.other.conn, req), None, "nobody sees the file empty");
    assert_eq!(decided_size(&mut site, 2_000), SIZE);
    assert!(site.cluster.core.state().chunks.contains(location.chunk()));
}
