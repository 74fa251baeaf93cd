//! Missing, wrong and revoked credentials of mounts, programs and chunk servers.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dfs_tests::cluster::{Cluster, SecondMount, refusal};
use dfs_tests::real::clock::eventually;

use super::{SetOnDrop, connect, master_of, runtime};

fn try_mount(cluster: &Cluster, name: &str, credential: &Path) -> Output {
    fs::create_dir_all(cluster.local(name)).unwrap();
    let mut mount = cluster.command("dfs-fuse");
    mount.args(["--master", &master_of(cluster), "--credential"]).arg(credential);
    mount
        .arg("--log-file")
        .arg(cluster.local(&format!("{name}.log")))
        .arg(cluster.local(name))
        .output()
        .unwrap()
}

fn join_again(cluster: &Cluster, name: &str, credential: &Path, limits: &[&str]) {
    let token = cluster.token(name, &[&["--role", "client"], limits].concat());
    let mut join = cluster.command("dfs");
    join.args(["join", "--force", "--name", name, "--token-file"]).arg(token);
    let output = join.arg("--credential").arg(credential).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn errno<T>(result: std::io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

/// Revokes the credential `name` while a thread overwrites `file`, and returns the error that stopped that thread.
fn revoke_during_writes(cluster: &Cluster, name: &str, file: &File) -> std::io::Error {
    let (stop, writes) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                file.write_all_at(&[7; 1 << 16], (writes.fetch_add(1, Ordering::Relaxed) % 64) << 16)?;
            }
            Ok(())
        });
        let _stop = SetOnDrop(&stop);
        eventually("the first writes", || writes.load(Ordering::Relaxed) > 100);
        _ = cluster.dfs(&["credential", "revoke", name]);
        eventually("a write fails", || writer.is_finished());
        writer.join().unwrap().unwrap_err()
    })
}

#[test]
fn revoked_mount_fails_with_eacces_and_recovers_after_a_new_join() {
    let cluster = Cluster::secure(&["--servers", "2", "--tcp"]);
    fs::write(cluster.path("cached"), "old").unwrap();
    let credential = cluster.join("laptop", &["--role", "client"]);
    assert!(try_mount(&cluster, "laptop", &credential).status.success());
    let mount = SecondMount(cluster.local("laptop"));
    let log = || fs::read_to_string(cluster.local("laptop.log")).unwrap();
    let (cached, mut bytes) = (File::open(mount.0.join("cached")).unwrap(), [0; 3]);
    cached.read_exact_at(&mut bytes, 0).unwrap();

    let target = File::create(mount.0.join("target")).unwrap();
    assert_eq!(revoke_during_writes(&cluster, "laptop", &target).raw_os_error(), Some(libc::EACCES));
    assert_eq!(errno(target.sync_all()), Some(libc::EACCES));
    drop(target);
    eventually("cached reads fail", || errno(cached.read_exact_at(&mut bytes, 0)) == Some(libc::EACCES));
    assert_eq!(errno(File::open(mount.0.join("cached"))), Some(libc::EACCES));
    assert_eq!(errno(fs::create_dir(mount.0.join("dir"))), Some(libc::EACCES));

    // The mount's flags and permission checks would not match another export.
    join_again(&cluster, "limited", &credential, &["--ro"]);
    eventually("the other export is refused", || log().contains("another export"));
    assert_eq!(errno(fs::read_dir(&mount.0).and_then(|mut dir| dir.next().transpose())), Some(libc::EACCES));
    // A chunk server may have refused the credential first, which is logged separately.
    let is_revocation = |line: &&str| line.contains("the master refuses") && line.contains("was revoked");
    let revocations = || log().lines().filter(is_revocation).count();
    assert_eq!(revocations(), 1, "{}", log());

    join_again(&cluster, "again", &credential, &[]);
    eventually("the mount recovers", || fs::create_dir(mount.0.join("dir")).is_ok());
    let mut file = File::create(mount.0.join("dir/new")).unwrap();
    file.write_all(b"new").and_then(|()| file.sync_all()).unwrap();
    assert_eq!(fs::read(cluster.path("dir/new")).unwrap(), b"new");
    drop((file, cached));

    _ = cluster.dfs(&["credential", "revoke", "again"]);
    eventually("the second revocation", || revocations() == 2);
    assert!(std::process::Command::new("umount").arg(&mount.0).status().unwrap().success());
    std::mem::forget(mount);
    eventually("the client exits", || log().contains("unmounted"));
}

#[test]
fn unusable_credentials_are_refused_with_the_remedy() {
    let cluster = Cluster::secure(&["--servers", "1", "--replicas", "1"]);
    let damaged = cluster.local("damaged.credential");
    fs::write(&damaged, "{").unwrap();
    let [client, server] = ["client", "chunkserver"].map(|role| {
        let credential = cluster.join(role, &["--role", role]);
        _ = cluster.dfs(&["credential", "revoke", role]);
        credential
    });
    let monitor = cluster.join("monitor", &["--role", "monitor"]);
    fs::create_dir(cluster.path("gone")).unwrap();
    let homeless = cluster.join("homeless", &["--role", "client", "--path", "/gone"]);
    fs::remove_dir(cluster.path("gone")).unwrap();
    assert!(refusal(&try_mount(&cluster, "refused", &homeless)).contains("was removed"));
    let missing = cluster.local("missing");
    let shared = [
        (Path::new("none"), "dfs join"),
        (&missing, "does not exist"),
        (&damaged, "damaged.credential"),
        (&monitor, "right role"),
    ];

    for (credential, remedy) in shared.into_iter().chain([(client.as_path(), "was revoked")]) {
        let message = refusal(&try_mount(&cluster, "refused", credential));
        assert!(message.contains(remedy), "{message}");
        let error = runtime().block_on(connect(&cluster, credential)).unwrap_err();
        assert!(error.errno() == libc::EACCES && error.to_string().contains(remedy), "{error}");
    }

    fs::create_dir(cluster.local("disk")).unwrap();
    for (credential, remedy) in shared.into_iter().chain([(server.as_path(), "was revoked")]) {
        let mut server = cluster.command("dfs-chunkserver");
        server.args(["--master", &master_of(&cluster), "--listen", "127.0.0.1:0", "--admin", "off"]);
        let output = server
            .arg("--disk")
            .arg(cluster.local("disk"))
            .arg("--credential")
            .arg(credential)
            .output()
            .unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && message.contains(remedy), "{output:?}");
    }
    assert_eq!(cluster.server_addrs().len(), 1);
}

#[test]
fn client_with_a_credential_refuses_an_open_master() {
    let [secure, open] = [Cluster::secure, Cluster::up].map(|up| up(&["--servers", "1", "--replicas", "1"]));
    let message = refusal(&try_mount(&open, "refused", &secure.credential_of("mount")));
    assert!(message.contains("cannot authenticate") && message.contains("--credential none"), "{message}");
    let missing = runtime().block_on(connect(&open, &open.local("missing"))).unwrap_err();
    assert!(missing.errno() == libc::EACCES && missing.to_string().contains("does not exist"), "{missing}");
}
