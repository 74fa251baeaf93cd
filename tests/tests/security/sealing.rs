//! The keys that seal the gateways' secrets: who gets them, and their survival when the CA is replaced.

use std::path::Path;

use dfs_proto::conn::Role;
use dfs_proto::ids::Ino;
use dfs_proto::security::GetSealingKeys;
use dfs_proto::status::Status;
use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock::eventually;

use crate::protocol::{Peer, hello, ino};

#[test]
fn sealing_keys_need_the_rights_of_root_and_outlast_the_ca() {
    let cluster = Cluster::secure(&["--servers", "1", "--replicas", "1"]);
    sh(&cluster.mount(), "mkdir a; echo data > file; sync file");
    let (inner, admin) = (ino(&cluster, "a"), cluster.admin_credential());
    let keys = |credential: &Path, dir| {
        let peer = Peer::dial(&cluster.addr_of("master"), &hello(Role::Tool, credential)).unwrap();
        peer.call(&GetSealingKeys { dir }).map(|reply| reply.keys)
    };
    let join = |name, options: &[&str]| cluster.join(name, &[&["--role", "client"], options].concat());
    let confined = join("confined", &["--path", "/a", "--squash", "none"]);
    for refused in [&confined, &join("reader", &["--ro"]), &join("squashed", &["--squash", "root"])] {
        assert_eq!(keys(refused, Ino::ROOT), Err(Status::Access), "{}", refused.display());
    }
    let before = keys(&admin, Ino::ROOT).unwrap();
    assert_eq!(keys(&confined, inner).unwrap(), keys(&admin, inner).unwrap());
    assert_ne!(keys(&confined, inner).unwrap(), before);

    for member in ["mount", "master"] {
        cluster.dev("stop", &[member]);
    }
    let data = cluster.master_dir();
    _ = cluster.dfs(&["secure", "reset", "--data", data.to_str().unwrap(), "--yes"]);
    std::fs::rename(data.join("security/admin.credential"), &admin).unwrap();
    cluster.dev("start", &["master"]);
    eventually("the new CA", || cluster.try_dfs(&["status"]).status.success());
    let after = keys(&admin, Ino::ROOT).unwrap();
    assert!(after[0] != before[0] && after[1..] == before);

    for member in ["master", "cs1"] {
        cluster.dev("kill", &[member]);
    }
    let (ca, to) = (data.join("security/ca.key"), cluster.local("rebuilt"));
    let args = ["--ca", ca.to_str().unwrap(), "--to", to.to_str().unwrap()];
    let output = cluster.offline(&["rebuild-namespace"], &["cs1"], &args);
    assert!(output.status.success(), "{output:?}");
    let rebuilt = dfs_auth::MasterFiles::new(&to).load_authority().unwrap().unwrap();
    assert_eq!(rebuilt.0.sealing_keys(Ino::ROOT)[1..], after);
}
