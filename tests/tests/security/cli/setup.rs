//! Setting up a cluster with plain daemons, default ports and the packages' directories, and the choice of a credential.

use dfs_tests::sandbox::Sandbox;

use super::assert_refused;

const AS_NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups ./dfs";

/// Enters namespaces with an empty `/var/lib`, no dfs mount, and a copy of `dfs` that every user can run.
fn machine() -> Sandbox {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let sandbox = Sandbox::enter(&format!("127.0.0.1 localhost\n127.0.0.2 {host}"));
    sandbox.sh("umount --all --lazy --no-canonicalize --types fuseblk.dfs,fuse.dfs || true
        mount -t tmpfs -o mode=755 none /var/lib; chmod 755 .; touch dfs; mount --bind $(which dfs) dfs");
    sandbox
}

/// Runs a script with the real default locations, which are in the private `/var/lib`.
fn sh(sandbox: &Sandbox, script: &str) -> String {
    sandbox.sh(&format!("unset DFS_STATE_DIR DFS_CREDENTIAL; {script}"))
}

#[test]
fn three_commands_set_up_a_secure_cluster() {
    let mut sandbox = machine();
    sh(&sandbox, "install -d -m 700 -o 901 master; install -d -m 700 -o 902 /var/lib/dfs-chunkserver");
    assert!(sh(&sandbox, "dfs cluster create --data master --replicas 1").contains("dfs token create"));
    assert_eq!(sh(&sandbox, "find master ! -uid 901; find master/security -perm /77"), "");
    assert_refused(&sandbox.try_sh("dfs cluster create --data master"), &["already initialised"]);
    sandbox.master(1, "--unix socket");

    let notes = sh(&sandbox, "dfs token create --role chunkserver 2>&1 > token");
    assert!(notes.contains(&format!("masters: {}:9400", sh(&sandbox, "uname -n").trim())), "{notes}");
    assert!(sh(&sandbox, "dfs join --token-file token").contains("Next: start the chunk server"));
    let owners = sh(&sandbox, "find /var/lib/dfs-chunkserver -mindepth 1 -printf '%U %m\\n'");
    assert_eq!(owners, "902 700\n902 600\n");
    let server = "--credential /var/lib/dfs-chunkserver/security/chunkserver.credential";
    sandbox.server("cs1", &format!("--master localhost --listen localhost {server}"));
    sh(&sandbox, "dfs token create --role client | dfs join --token-file -");
    sandbox.mount("mnt", "--master localhost --credential /var/lib/dfs/client.credential");
    assert_eq!(sh(&sandbox, "echo data > mnt/file; sync mnt/file; cat mnt/file"), "data\n");

    // Root now also has a client credential, and still acts as the admin.
    let status = sh(&sandbox, "dfs status");
    assert!(status.contains("secure (mutual TLS), 4 credentials"), "{status}");
    assert_refused(
        &sandbox.try_sh(&format!("{AS_NOBODY} status")),
        &["requires a credential", "ask an administrator"],
    );
    assert_refused(&sandbox.try_sh(&format!("{AS_NOBODY} master list")), &["requires a credential"]);
    sandbox.mount("alias", "--master 127.0.0.1,localhost --credential /var/lib/dfs/client.credential");
    assert!(sandbox.sh(&format!("{AS_NOBODY} quota show")).contains("have no quota"));
    sandbox.stop("alias");

    // Without the admin's file, the Unix socket gives root a new credential.
    sh(
        &sandbox,
        "rm master/security/admin.credential; dfs token create --role admin | dfs join --token-file -",
    );
    sandbox.stop("mnt");
    sandbox.stop("cs1");
    sandbox.stop("master");
    sandbox.master(1, "--listen 0.0.0.0:9500");
    sh(&sandbox, "dfs token create --role monitor | dfs join --token-file - --credential monitor");
    // No daemon is visible here, so the credential supplies the address.
    sh(&sandbox, "unshare --pid --fork --mount-proc dfs --credential monitor status");

    // This machine's credentials do not affect an open dev cluster.
    sh(
        &sandbox,
        "trap 'dfs dev down --dir dev' EXIT; dfs dev up --open --dir dev --servers 1 --replicas 1 --mount open
         dfs goal show open; dfs --master $(dfs dev addr --dir dev) status | grep 'open, on loopback only'",
    );
}

#[test]
fn open_cluster_warns_and_checks_the_owner_of_a_path() {
    let mut sandbox = machine();
    sandbox.master(1, "");
    sandbox.server("cs1", "--master localhost --listen localhost");
    sandbox.mount("mnt", "--master localhost -o allow_other");
    let warning = "open, and listening beyond loopback";
    assert!(sh(&sandbox, "dfs status").contains(warning));
    let findings: Vec<serde_json::Value> =
        serde_json::from_slice(&sandbox.try_sh("dfs doctor --json").stdout).unwrap();
    let security = findings.iter().find(|finding| finding["what"] == "security").unwrap();
    assert!(
        security["level"] == "advice" && security["found"].as_str().unwrap().contains(warning),
        "{security}"
    );
    assert_refused(&sandbox.try_sh("dfs token create --role client"), &["is open", "dfs secure begin"]);

    sh(&sandbox, "touch mnt/roots mnt/own; chown 65534 mnt/own");
    assert_refused(
        &sandbox.try_sh(&format!("{AS_NOBODY} goal set mnt/roots 1")),
        &["mnt/roots", "not permitted"],
    );
    assert!(sh(&sandbox, "dfs goal show mnt/roots").contains("cluster default"));
    sh(&sandbox, &format!("{AS_NOBODY} goal set mnt/own 1; dfs goal set mnt/roots 1"));

    // A credential never falls back to plaintext for a master that is not visibly local and open.
    sh(
        &sandbox,
        "dfs cluster create --data other; install -D other/security/admin.credential /var/lib/dfs/admin.credential",
    );
    sh(&sandbox, "dfs status");
    let hidden = "unset DFS_STATE_DIR; unshare --pid --fork --mount-proc dfs --master localhost status";
    assert_refused(&sandbox.try_sh(hidden), &["--credential none", "/var/lib/dfs/admin.credential"]);
    sh(&sandbox, &format!("{hidden} --credential none"));

    assert!(sh(&sandbox, "dfs secure begin").contains("dfs secure finish"));
    assert!(sh(&sandbox, "dfs status").contains("yet to join: chunk server cs1"));
    assert_refused(&sandbox.try_sh("dfs secure begin"), &["already has a CA"]);
}
