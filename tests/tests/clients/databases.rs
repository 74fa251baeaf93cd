//! Databases that coordinate their processes through a mapped file, on several mounts.

#![allow(clippy::disallowed_methods, reason = "a test writes its own files")]

use dfs_tests::cluster::{Cluster, sh};

#[test]
fn database_that_one_mount_writes_is_refused_to_the_others() {
    let cluster = Cluster::production(&[]);
    let masters = cluster.dev("addr", &[]);
    let others = [("b", "rw"), ("c", "sharedwal"), ("d", "sharedwal")]
        .map(|(name, options)| cluster.mount_process_with(name, masters.trim(), options));
    std::fs::write(cluster.local("databases.py"), include_str!("databases.py")).unwrap();
    sh(&cluster.mount(), "mkdir -m 777 db; setfacl -m d:u:2:rwx db");
    _ = cluster.dfs(&["quota", "set", cluster.path("db").to_str().unwrap(), "--bytes", "1G"]);
    let dirs: Vec<String> = others.iter().map(|mount| format!("{}/db", mount.root().display())).collect();
    let user = "setpriv --reuid 1 --regid 1 --clear-groups";
    sh(
        &cluster.local(""),
        &format!("chmod 755 .; {user} /usr/bin/python3 databases.py mnt/db {}", dirs.join(" ")),
    );
    let events = cluster.dfs(&["events"]);
    assert!(events.contains("refused /db/a.db to session"), "{events}");
}
