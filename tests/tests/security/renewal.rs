//! Automatic key renewal: under load, interrupted, impossible, and with wrong clocks.

use std::io::Write;
use std::path::{Path, PathBuf};

use dfs_auth::{CredentialFile, MasterFiles};
use dfs_proto::conn::{CredentialStore, Keyring, Role};
use dfs_proto::security::{Credential, Identity, PrivateKey, Renew, WatchTrust};
use dfs_proto::status::Status;
use dfs_tests::cluster::{Cluster, refusal, sh};

use crate::protocol::{Peer, hello, load, wait_for};

const RENEW_OFTEN: [&str; 4] = ["--", "master", "--renew-after", "1s"];

fn small_cluster() -> Cluster {
    Cluster::secure(&[&["--servers", "1", "--replicas", "1"][..], &RENEW_OFTEN].concat())
}

fn identity(credential: &Path) -> Identity {
    Keyring::fixed(load(credential)).unwrap().identity().unwrap()
}

fn copy_of(credential: &Path) -> PathBuf {
    let copy = credential.with_extension(format!("generation{}", identity(credential).generation));
    std::fs::copy(credential, &copy).unwrap();
    copy
}

fn wait_until_due(cluster: &Cluster, credential: &Path) {
    let peer = Peer::master(cluster, Role::Tool, credential);
    wait_for("a key that is due", || (peer.call(&WatchTrust {}).unwrap().renew_in_ms == 0).then_some(()));
}

/// Writes and reads files until each credential has replaced its key `times` times.
fn work_until_renewed(cluster: &Cluster, credentials: &[PathBuf], times: u32) {
    let first: Vec<_> = credentials.iter().map(|path| (load(path).key, identity(path))).collect();
    let (mut held, mut rounds) = (std::fs::File::create(cluster.path("held")).unwrap(), 0);
    let is_renewed = |(path, (key, old)): (&PathBuf, &(PrivateKey, Identity))| {
        let new = identity(path);
        assert_eq!(new.principal, old.principal);
        new.generation >= old.generation + times && load(path).key != *key
    };
    wait_for("new keys for all", || {
        rounds += 1;
        held.write_all(b"x").and_then(|()| held.sync_all()).unwrap();
        // Another mount with the same credential file opens new connections while keys change.
        let other = cluster.mount_again_with("tcp");
        sh(&other.0, &format!("seq {rounds} 50000 > file; sync file; test $(stat -c %s held) = {rounds}"));
        sh(&cluster.mount(), &format!("seq {rounds} 50000 | cmp - file"));
        credentials.iter().zip(&first).all(is_renewed).then_some(())
    });
}

#[test]
fn keys_of_all_processes_change_under_load() {
    let cluster =
        Cluster::secure(&[&["--tcp", "--masters", "3", "--servers", "2"][..], &RENEW_OFTEN].concat());
    let masters =
        ["master1", "master2", "master3"].map(|name| MasterFiles::new(&cluster.dir_of(name)).credential());
    let credentials = [masters, ["mount", "cs1", "cs2"].map(|name| cluster.credential_of(name))].concat();
    work_until_renewed(&cluster, &credentials, 2);

    // A failover and a restart make every process use its new key.
    let leader = cluster.leader();
    for member in [leader.as_str(), "cs1"] {
        cluster.dev("stop", &[member]);
        cluster.dev("start", &[member]);
    }
    cluster.wait_for_masters();
    sh(&cluster.mount(), "seq 50000 > after; sync after; seq 50000 | cmp - after");
}

#[test]
fn interrupted_or_impossible_renewal_leaves_a_working_credential() {
    let cluster = small_cluster();
    let [certified, stored, read_only] =
        ["certified", "stored", "read-only"].map(|name| cluster.join(name, &["--role", "monitor"]));
    certificate_that_was_never_stored_does_no_harm(&cluster, &certified);
    stored_key_replaces_the_old_one_at_its_first_use(&cluster, &stored);
    read_only_directory_keeps_its_key(&cluster, &read_only);
}

/// Runs the first step of a renewal.
fn certify(peer: &Peer, credential: &Path) -> Result<Credential, Status> {
    let key = PrivateKey::generate().unwrap();
    let issued = peer.call(&Renew { key: key.prove(identity(credential).to_uri().as_bytes()).unwrap() })?;
    Ok(Credential { certificate: issued.certificate, key, ..load(credential) })
}

fn certificate_that_was_never_stored_does_no_harm(cluster: &Cluster, credential: &Path) {
    wait_until_due(cluster, credential);
    certify(&Peer::master(cluster, Role::Tool, credential), credential).unwrap();
    let old = copy_of(credential);
    cluster.dfs_as(credential, &["status"]);
    assert!(identity(credential).generation > identity(&old).generation, "the command did not renew its key");
    cluster.dfs_as(credential, &["status"]);

    let refused = refusal(&cluster.try_dfs_as(&old, &["status"]));
    assert!(refused.contains("has expired") && refused.contains("dfs credential revoke"), "{refused}");
}

fn stored_key_replaces_the_old_one_at_its_first_use(cluster: &Cluster, credential: &Path) {
    wait_until_due(cluster, credential);
    let old = copy_of(credential);
    let renewed = certify(&Peer::master(cluster, Role::Tool, credential), credential).unwrap();
    CredentialFile::new(credential).save(&renewed).unwrap();
    cluster.dev("kill", &["master"]);
    cluster.dev("start", &["master"]);

    let with_old_key = Peer::master(cluster, Role::Tool, &old);
    with_old_key.call(&WatchTrust {}).unwrap();
    cluster.dfs_as(credential, &["status"]);
    assert!(Peer::dial(&cluster.addr_of("master"), &hello(Role::Tool, &old)).is_err());
    assert_eq!(certify(&with_old_key, &old).err(), Some(Status::Access), "an expired key got a successor");
}

fn read_only_directory_keeps_its_key(cluster: &Cluster, credential: &Path) {
    wait_until_due(cluster, credential);
    let before = load(credential);
    let dfs = cluster.command("dfs").get_program().display().to_string();
    // File modes do not bind root.
    let script = format!(
        "mkdir ro; cp -p {} ro/credential
         unshare --mount sh -ec 'mount --bind -o ro ro ro
             for attempt in 1 2; do {dfs} --master {} --credential ro/credential status; done'",
        credential.display(),
        cluster.addr_of("master"),
    );
    sh(&cluster.local(""), &script);
    assert_eq!(load(&cluster.local("ro/credential")), before);
}

/// Moves the C library's wall clock, which rustls reads, by decades that depend on the program. Masters take their own
/// time directly from the kernel; the simulator moves that one.
const WRONG_CLOCK: &str = r#"
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    const char *name = program_invocation_short_name;
    if (result == 0 && clock == CLOCK_REALTIME)
        time->tv_sec = strstr(name, "master") ? 7258118400 : strstr(name, "chunkserver") ? 60 : 946684800;
    return result;
}
"#;

#[test]
fn clocks_that_are_years_wrong_stop_nothing() {
    let cluster = small_cluster();
    cluster.dev("down", &[]);
    let shim = cluster.local("clock.so");
    let year = sh(
        &cluster.local(""),
        &format!(
            "cc -shared -fPIC -o clock.so -xc - <<'END'{WRONG_CLOCK}END\nLD_PRELOAD=./clock.so date -u +%Y"
        ),
    );
    assert_eq!(year, "2000\n");
    let mut up = cluster.command("dfs");
    up.env("LD_PRELOAD", &shim).args(["dev", "up", "--tcp", "--dir"]).arg(cluster.local("cluster"));
    let output = up.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    sh(
        &cluster.local("cluster/run"),
        "for name in master cs1 mount; do grep -q clock.so /proc/$(cat $name.pid)/maps; done",
    );

    _ = cluster.join("late", &["--role", "client"]);
    work_until_renewed(&cluster, &["mount", "cs1"].map(|name| cluster.credential_of(name)), 1);
}
