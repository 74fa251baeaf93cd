//! New clusters are secure, and open ones stay on loopback, unless an option says otherwise.

use dfs_tests::sandbox::Sandbox;

/// `refused TEXT COMMAND...` checks a failure, and `other` runs a command as another user.
const HELPERS: &str = r#"unset DFS_CREDENTIAL; export DFS_STATE_DIR=$PWD/state
    refused() { if said=$("${@:2}" 2>&1); then echo "succeeded: ${*:2}" >&2; exit 1; fi; grep -e "$1" <<<"$said" || { echo "$said" >&2; exit 1; }; }
    other() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
"#;

fn sandbox() -> Sandbox {
    let sandbox = Sandbox::enter("127.0.0.1 localhost");
    sandbox.sh("umount --all --lazy --no-canonicalize --types fuseblk.dfs,fuse.dfs || true; ip address add 192.0.2.1/32 dev lo");
    sandbox
}

fn sh(sandbox: &Sandbox, script: &str) {
    sandbox.sh(&format!("{HELPERS}{script}"));
}

#[test]
fn dev_cluster_serves_its_owner_without_options_and_no_other_user() {
    sh(
        &sandbox(),
        r#"chmod 755 .; cp "$(which dfs)" .; mkdir early second
        trap 'umount -l early second; dfs dev down --dir dev' EXIT
        dfs-fuse --master localhost -o retry=1 early & waiting=$!
        dfs dev up --dir dev --servers 1 --replicas 1 --base-port 9400; wait $waiting
        echo content-of-root > early/name-of-root; dfs sync early
        dfs status | grep 'secure (mutual TLS)'

        # The machine's credential of another cluster does not get in the way.
        dfs-master init --data foreign; install -Dm600 foreign/security/admin.credential state/client.credential
        dfs-fuse --master "$(dfs dev addr --dir dev)" second; grep content second/name-of-root

        refused 'requires a credential' other ./dfs --master localhost status
        refused 'denied' other ./dfs --master "unix:$PWD/dev/run/master.sock" server maintenance cs1
        grep -rqaD skip name-of-root dev/master; grep -rqaD skip content-of-root dev/cs1
        test -z "$(other grep -rlsaD skip -e -of-root -e '"key"' dev)"
        refused 'cannot be opened' dfs dev up --dir dev --open"#,
    );
}

#[test]
fn open_cluster_listens_on_loopback_unless_told_otherwise() {
    let mut sandbox = sandbox();
    let start = |sandbox: &mut Sandbox, options: &str, host: &str| {
        sandbox.master(1, options);
        sandbox
            .server("cs1", &format!("--master {} --credential none", host.replace("0.0.0.0", "192.0.2.1")));
        sh(
            sandbox,
            &format!("for port in 9400 9720; do ss -Hltn sport $port | grep -F \" {host}:$port \"; done"),
        );
    };
    let stop = |sandbox: &mut Sandbox| ["cs1", "master"].into_iter().for_each(|name| sandbox.stop(name));
    sh(&sandbox, "dfs-master init --open --data master --replicas 1");
    start(&mut sandbox, "", "127.0.0.1");
    sandbox.mount("mnt", "--master localhost --credential none");
    sh(
        &sandbox,
        "echo data > mnt/file; sync mnt/file; dfs backup saved; dfs restore saved --to restored; cmp {master,restored}/listen",
    );
    sandbox.stop("mnt");
    stop(&mut sandbox);
    start(&mut sandbox, "--listen 0.0.0.0", "0.0.0.0");
    stop(&mut sandbox);

    // This is the directory of an earlier release.
    sh(&sandbox, "rm master/listen");
    start(&mut sandbox, "", "0.0.0.0");
    sh(
        &sandbox,
        "dfs --master 192.0.2.1 backup exposed; dfs restore exposed --to reachable; test ! -e reachable/listen",
    );
}

#[test]
fn chunk_server_can_read_a_credential_that_was_stored_after_its_home_was_deleted() {
    sh(
        &sandbox(),
        r#"trap 'dfs dev down --dir dev' EXIT
        dfs dev up --dir dev --servers 1 --replicas 1 --base-port 9400
        dfs token create --role chunkserver --uses 2 --output token
        { grep -v ^dfs-chunkserver: /etc/passwd; echo dfs-chunkserver:x:1234:1234::/var/lib/dfs-chunkserver:/bin/false; } > passwd
        mkdir lib; cp -a /etc .; rm -rf etc/dfs; cp passwd etc; mount --bind etc /etc; mount --bind lib /var/lib
        for command in join "setup chunkserver --no-start --disk /var/lib/disk"; do
            rm -rf lib/dfs-chunkserver
            env -u DFS_STATE_DIR dfs $command --token-file token
            setpriv --reuid 1234 --regid 1234 --clear-groups test -r /var/lib/dfs-chunkserver/security/chunkserver.credential
        done"#,
    );
}
