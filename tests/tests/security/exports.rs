//! The master enforces exports, also for a client that sends arbitrary inode numbers and users.

mod protection;
mod requests;
mod squash;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use dfs_proto::admin::{ExplainChunk, Heat, SessionList};
use dfs_proto::conn::{Hello, Role};
use dfs_proto::ids::{Handle, Ino};
use dfs_proto::locks::{LockKind, Range};
use dfs_proto::meta::{Creds, Getattr, GrantKind, LockClaim, Lookup, MapRead, OpenClaim, ResumeSession};
use dfs_proto::request::Op;
use dfs_proto::security::CROSS_EXPORT;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use dfs_tests::cluster::{Cluster, refusal, sh};

use self::requests::{Tree, create, lock, map_write, readdir, rename};
use crate::protocol::{Message, Peer, READ_WRITE, ROOT, hello, ino, message, resume, wait_for};

const SMALL: [&str; 4] = ["--servers", "1", "--replicas", "1"];

/// Joins a client that is limited to `path`. Its root stays root, so only the export can refuse a request.
fn export(cluster: &Cluster, name: &str, path: &str, options: &[&str]) -> PathBuf {
    cluster.join(name, &[&["--role", "client", "--path", path, "--squash", "none"], options].concat())
}

/// Connects as the `dfs` command of `user` does.
fn tool(cluster: &Cluster, credential: &Path, user: Option<Creds>) -> Peer {
    Peer::dial(&cluster.addr_of("master"), &Hello { user, ..hello(Role::Tool, credential) }).unwrap()
}

/// Returns all that a request could have changed below `path`.
fn snapshot(cluster: &Cluster, path: &str) -> String {
    let script =
        r"find . -printf '%p %i %m %n %s %U %G %T@ %C@\n' | sort; getfattr -hdR .; grep -r ''  . | sort";
    sh(&cluster.path(path), script)
}

#[track_caller]
fn assert_all(peer: &Peer, requests: &[Message], expected: Status) {
    let statuses = requests.iter().map(|request| (peer.status(request), &request.text));
    let wrong: Vec<_> = statuses.filter(|(status, _)| *status != expected).collect();
    assert!(wrong.is_empty(), "expected {expected:?}: {wrong:#?}");
}

fn restart_master(cluster: &Cluster) {
    cluster.dev("kill", &["master"]);
    cluster.dev("start", &["master"]);
}

#[test]
fn client_reaches_no_inode_outside_its_export() {
    let cluster = Cluster::secure(&SMALL);
    let [inside, second, outside] = ["a/one", "a/two", "outside"].map(|path| Tree::create(&cluster, path));
    let (credential, before) = (export(&cluster, "limited", "/a", &[]), snapshot(&cluster, "outside"));
    let client = Peer::client(&cluster, &credential);
    client.open(inside.file, READ_WRITE).unwrap();

    let refused =
        [outside.reads(), outside.writes(), outside.transfers(inside), inside.transfers(outside)].concat();
    assert_all(&client, &refused, Status::Stale);
    assert_covers_all_operations(&refused);
    assert_all(&client, &[message(&Getattr { ino: Ino::ROOT }), message(&readdir(Ino::ROOT))], Status::Stale);
    let root = ino(&cluster, "a");
    assert_eq!(client.call(&readdir(root)).unwrap().parent, root);
    for name in ["..", "../outside", "/outside"] {
        let found = client.call(&Lookup { parent: root, name: name.into(), creds: ROOT });
        assert!(found.is_err() || found.is_ok_and(|attr| attr.ino == root), "{name}: {found:?}");
    }

    for peer in [&client, &tool(&cluster, &credential, Some(ROOT)), &tool(&cluster, &credential, None)] {
        assert_all(peer, &[outside.reports(), outside.public_reports()].concat(), Status::NotFound);
        assert_all(peer, &outside.goal_changes().each_ref().map(message), Status::NotFound);
        assert_all(peer, &[message(&outside.storage_change())], Status::NotFound);
        let without_inode =
            [message(&Heat { ino: None, most: 10 }), message(&ExplainChunk::Chunk(outside.chunk))];
        assert_all(peer, &without_inode, Status::WrongRole);
    }
    assert_eq!(snapshot(&cluster, "outside"), before);

    // The same requests are valid inside.
    let root_tool = tool(&cluster, &credential, Some(ROOT));
    assert_all(&root_tool, &[inside.reports(), inside.public_reports()].concat(), Status::Ok);
    assert!(inside.goal_changes().iter().all(|change| root_tool.call(change).unwrap().refused.is_none()));
    assert_all(&client, &inside.reads(), Status::Ok);
    assert_all(&client, &inside.writes(), Status::Ok);
    for request in second.transfers(inside) {
        assert_ne!(client.status(&request), Status::Stale, "{}", request.text);
    }
}

/// Fails when a new client operation has no request in [`requests`].
fn assert_covers_all_operations(requests: &[Message]) {
    use Op::*;
    // These name no inode, or only use or end what the session holds.
    let exempt = [Statfs, Suspect, CalledBack, Paused, ReturnAllowances, Release, GrantBack, ApplyChanges];
    // This only hastens the finalization of idle chunks, whose files may have left the export since they were written.
    let exempt = exempt.into_iter().chain([FinalizeWritten]);
    let covered: BTreeSet<Op> = requests.iter().map(|request| request.out.op).chain(exempt).collect();
    let on_inodes =
        Op::ALL.iter().copied().filter(|op| (ListKeys.code()..Recall.code()).contains(&op.code()));
    assert_eq!(covered, on_inodes.collect());
}

#[test]
fn read_only_client_changes_nothing() {
    let cluster = Cluster::secure(&SMALL);
    let [one, two] = ["a/one", "a/two"].map(|path| Tree::create(&cluster, path));
    let (subtree, whole) =
        (export(&cluster, "subtree", "/a", &["--ro"]), cluster.join("whole", &["--role", "client", "--ro"]));
    let before = snapshot(&cluster, "a");
    for credential in [subtree, whole] {
        let (client, tool) = (Peer::client(&cluster, &credential), tool(&cluster, &credential, Some(ROOT)));
        assert_all(&client, &one.reads(), Status::Ok);
        assert_all(&client, &[one.writes(), one.transfers(two)].concat(), Status::ReadOnly);
        assert_all(&tool, &[one.reports(), one.public_reports()].concat(), Status::Ok);
        assert_all(&tool, &one.goal_changes().each_ref().map(message), Status::ReadOnly);
        assert_all(&tool, &[message(&one.storage_change())], Status::ReadOnly);
        let map =
            client.call(&MapRead { ino: one.file, first: ChunkIndex(0), count: 1, follow: None }).unwrap();
        assert!(!map.places[0].capability.rights.write);
    }
    assert_eq!(snapshot(&cluster, "a"), before);
}

/// A restarted master knows no opens or locks, and learns them from the sessions that resume.
#[test]
fn resumed_session_claims_only_what_its_export_allows() {
    let cluster = Cluster::secure(&SMALL);
    let [inside, readable, outside] =
        ["a/one", "a/two", "outside"].map(|path| Tree::create(&cluster, path).file);
    sh(&cluster.mount(), "echo secret > a/private; chmod 600 a/private");
    let cases = [
        (export(&cluster, "allowed", "/a", &[]), inside, true),
        (export(&cluster, "limited", "/a", &[]), outside, false),
        (export(&cluster, "reader", "/a", &["--ro"]), readable, false),
        (cluster.join("squashed", &["--role", "client", "--path", "/a"]), ino(&cluster, "a/private"), false),
    ];
    let sessions = cases.each_ref().map(|(credential, ..)| Peer::client(&cluster, credential));
    // The mount defers the close of files that it has read. If it resumed first, its claims would prevent those below.
    let admin = tool(&cluster, &cluster.admin_credential(), None);
    wait_for("the mount has closed its files", || {
        let reports = admin.call(&SessionList {}).unwrap().sessions;
        reports.iter().all(|report| report.open_files == 0).then_some(())
    });
    restart_master(&cluster);

    let mut resumed = Vec::new();
    for ((credential, ino, is_allowed), old) in cases.iter().zip(&sessions) {
        let (ino, mut peer) = (*ino, Peer::master(&cluster, Role::Client, credential));
        let claims = ResumeSession {
            opens: vec![OpenClaim {
                ino,
                handle: Handle(1),
                write: true,
                grant: GrantKind::Write,
                ..OpenClaim::default()
            }],
            locks: vec![LockClaim { ino, owner: 1, pid: 1, range: Range::ALL, kind: LockKind::Write }],
            ..resume(old.session.unwrap())
        };
        let grants = peer.call(&claims).unwrap().grants;
        assert_eq!(
            grants.iter().any(|(_, grant)| grant.kind == GrantKind::Write),
            *is_allowed,
            "{credential:?}"
        );
        peer.session = old.session;
        resumed.push(peer);
    }
    let admin = Peer::client(&cluster, &cluster.admin_credential());
    let reports = admin.call(&SessionList {}).unwrap().sessions;
    for ((credential, ino, is_allowed), peer) in cases.iter().zip(&resumed) {
        let report = reports.iter().find(|report| Some(report.session) == peer.session).unwrap();
        assert_eq!(report.locks, u64::from(*is_allowed), "{credential:?}");
        assert!(*ino != outside || report.open_files == 0, "{report:?}");
        assert_eq!(peer.call(&map_write(*ino)).is_ok(), *is_allowed, "{credential:?}");
        admin.open(*ino, READ_WRITE).unwrap();
        assert_eq!(admin.call(&lock(*ino, LockKind::Write)).is_err(), *is_allowed, "{credential:?}");
    }
    let private = MapRead { ino: cases[3].1, first: ChunkIndex(0), count: 1, follow: None };
    assert_eq!(resumed[3].status(&message(&private)), Status::Access);
}

#[test]
fn nested_exports_survive_a_restart_and_a_checkpoint() {
    let cluster = Cluster::secure(&[&SMALL[..], &["--", "master", "--snapshot-records", "200"]].concat());
    let paths = ["outside", "a", "a/b", "a/b/c"];
    let trees = paths.map(|path| Tree::create(&cluster, path));
    // The second export is created around the first, and the third between them.
    let exports = [3, 1, 2]
        .map(|depth| (depth, export(&cluster, &format!("e{depth}"), &format!("/{}", paths[depth]), &[])));
    let check = |phase: &str| {
        sh(&cluster.mount(), &format!("for dir in {}; do touch $dir/{phase}; done", paths.join(" ")));
        for (depth, credential) in &exports {
            let client = Peer::client(&cluster, credential);
            for (level, tree) in trees.iter().enumerate() {
                let expected = if level >= *depth { Status::Ok } else { Status::Stale };
                let newest = Getattr { ino: ino(&cluster, &format!("{}/{phase}", paths[level])) };
                assert_all(&client, &[tree.reads(), vec![message(&newest)]].concat(), expected);
            }
        }
        let outer = Peer::client(&cluster, &exports[1].1);
        assert_eq!(outer.call(&rename((trees[1].dir, phase), (trees[2].dir, "moved"))), Err(CROSS_EXPORT));
        let made = outer.call(&create(trees[3].dir, &format!("{phase}-by-outer"))).unwrap().opened.attr.ino;
        Peer::client(&cluster, &exports[0].1).call(&Getattr { ino: made }).unwrap();
    };
    check("live");
    restart_master(&cluster);
    check("replayed");

    let checkpoints = || sh(&cluster.master_dir(), "find . -name '*.snap'");
    let before = checkpoints();
    sh(&cluster.mount(), "mkdir filler; cd filler; for n in $(seq 250); do mkdir $n; sync .; done");
    wait_for("a checkpoint", || (checkpoints() != before).then_some(()));
    restart_master(&cluster);
    check("loaded");
}

#[test]
fn no_hard_link_crosses_the_boundary_of_an_export() {
    let cluster = Cluster::secure(&SMALL);
    sh(
        &cluster.mount(),
        "mkdir -p a/deep b; touch a/deep/shared a/own b/other; ln a/deep/shared b/alias; ln a/own a/deep/own",
    );
    let refused = refusal(&cluster.try_dfs(&["token", "create", "--role", "client", "--path", "/a"]));
    assert!(refused.contains("hard link"), "{refused}");
    // The refused export leaves no boundary behind.
    sh(&cluster.mount(), "ln a/own b/own; rm b/own b/alias");

    let client = Peer::client(&cluster, &export(&cluster, "limited", "/a", &[]));
    for path in ["a/deep/shared", "a/deep/own"] {
        client.call(&Getattr { ino: ino(&cluster, path) }).unwrap();
    }
    for (from, to) in [("a/own", "b/new"), ("b/other", "a/new")] {
        let (from, to) = (cluster.path(from), cluster.path(to));
        for result in [std::fs::hard_link(&from, &to), std::fs::rename(&from, &to)] {
            assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::EXDEV), "{from:?}");
        }
    }
}
