//! Subtree, read-only and squashing exports, as applications see them.

use std::path::PathBuf;

use dfs_client::fs::Credentials;
use dfs_tests::cluster::{Cluster, SecondMount, sh};

use super::{connect, runtime};

/// Shell functions: `as UID COMMAND...`, and `fails TEXT COMMAND...`, which expects that error message.
const PRELUDE: &str = r#"
    export LC_ALL=C
    as() { setpriv --reuid "$1" --regid "$1" --clear-groups "${@:2}"; }
    fails() {
        if said=$("${@:2}" 2>&1); then echo "succeeded: ${*:2}" >&2; return 1; fi
        [[ $said = *"$1"* ]] || { echo "${*:2}: $said" >&2; return 1; }
    }
    trap 'echo "failed: $BASH_COMMAND" >&2' ERR
"#;

fn run(mount: &SecondMount, script: &str) {
    sh(&mount.0, &format!("{PRELUDE}{script}"));
}

fn export(cluster: &Cluster, name: &str, limits: &[&str]) -> (PathBuf, SecondMount) {
    let credential = cluster.join(name, &[&["--role", "client"], limits].concat());
    let mount = cluster.mount_again_with(&format!("credential={}", credential.display()));
    (credential, mount)
}

#[test]
fn subtree_and_read_only_exports() {
    let cluster = Cluster::secure(&["--servers", "1", "--replicas", "1"]);
    sh(
        &cluster.mount(),
        "mkdir -p a/sub/deep; echo secret >outside; echo hello >a/sub/file; ln -s /outside a/absolute; ln -s ../outside a/up",
    );
    let (credential, mount) = export(&cluster, "subtree", &["--path", "/a", "--squash", "none"]);
    run(
        &mount,
        r#"[ "$(echo *)" = "absolute sub up" ]
        echo new >made; mv made sub/made; ln sub/made linked; sync . linked
        python3 -c 'import os; os.close(os.open(".", os.O_TMPFILE | os.O_WRONLY))'
        df . >/dev/null"#,
    );
    let deeper = cluster.mount_again_with(&format!("subdir=/sub,credential={}", credential.display()));
    run(&deeper, r#"[ "$(echo *)" = "deep file made" ]"#);

    let crossing = std::fs::rename(cluster.path("outside"), cluster.path("a/inside")).unwrap_err();
    assert_eq!(crossing.raw_os_error(), Some(libc::EXDEV));
    let crossing = std::fs::hard_link(cluster.path("a/linked"), cluster.path("leak")).unwrap_err();
    assert_eq!(crossing.raw_os_error(), Some(libc::EXDEV));
    sh(&cluster.mount(), "mkdir tree; echo moved >tree/f; mv tree a/; [ ! -e tree ]");
    run(&mount, "grep -qx moved tree/f");

    let (read_only, reader) = export(&cluster, "reader", &["--path", "/a", "--ro"]);
    run(
        &reader,
        r#"findmnt -no OPTIONS . | grep -q '^ro,'
        grep -qx hello sub/file; sync . sub/file
        fails "Read-only file system" touch sub/new"#,
    );

    runtime().block_on(async {
        let fs = connect(&cluster, &credential).await.unwrap();
        assert_eq!(fs.read_to_string("/../sub/../../sub/file").await.unwrap(), "hello\n");
        for escape in ["/outside", "../outside", "absolute", "up"] {
            assert_eq!(fs.read(escape).await.unwrap_err().errno(), libc::ENOENT, "{escape}");
        }
        fs.close().await.unwrap();

        let fs = connect(&cluster, &read_only).await.unwrap();
        assert_eq!(fs.read_to_string("linked").await.unwrap(), "new\n");
        assert_eq!(fs.write("sub/file", "x").await.unwrap_err().errno(), libc::EROFS);
        fs.close().await.unwrap();

        let fs = connect(&cluster, &cluster.admin_credential()).await.unwrap();
        let crossing = fs.rename("/outside", "/a/inside").await.unwrap_err();
        assert!(crossing.errno() == libc::EXDEV && crossing.to_string().contains("exports"), "{crossing}");
        fs.close().await.unwrap();
    });
}

#[test]
fn squashed_root_has_the_rights_of_nobody() {
    // The eviction below waits for the session lease.
    let cluster =
        Cluster::secure(&["--servers", "1", "--replicas", "1", "--", "master", "--session-lease-ms", "4000"]);
    sh(
        &cluster.mount(),
        "mkdir -m 777 a; cd a; echo secret >roots; chmod 600 roots; mkdir -m 700 private home; touch private/name
        mkdir home/project; chown -R 1000:1000 home",
    );
    let (credential, mount) = export(&cluster, "squashed", &["--path", "/a"]);
    run(
        &mount,
        r#"fails "Permission denied" cat roots
        fails "Operation not permitted" chmod 644 roots
        fails "Permission denied" ls private
        fails "Permission denied" cat private/name

        # The owner's open leaves a handle for reuse, which root must not get.
        as 1000 sh -c 'umask 077; echo mine >users; cat users; cat users'
        fails "Permission denied" cat users
        as 1000 sh -c 'umask 077; cp /bin/true program; ./program; truncate -s 1 users'

        exec 3>made; echo one >&3
        fails "Operation not permitted" chown 0:0 made
        chmod 600 made; echo two >&3; exec 3>&-
        [ "$(stat -c %u:%g:%a made)" = 65534:65534:600 ]; [ "$(xargs <made)" = "one two" ]
        (umask 333; echo frozen >frozen); sync frozen; grep -qx frozen frozen
        rm -f made frozen

        # A write by another user clears the setuid bit.
        as 1000 sh -c 'echo x >setuid; chmod 4777 setuid'; as 1001 sh -c 'echo y >>setuid'
        [ "$(stat -c %a setuid)" = 777 ]"#,
    );
    drop(cluster.mount_again_with(&format!("subdir=home/project,credential={}", credential.display())));

    runtime().block_on(async {
        let root = connect(&cluster, &credential).await.unwrap().with_credentials(Credentials::new(0, 0));
        assert_eq!(root.read("roots").await.unwrap_err().errno(), libc::EACCES);
        assert_eq!(root.read_dir("private").await.unwrap_err().errno(), libc::EACCES);
        let user = root.with_credentials(Credentials::new(1000, 1000));
        let open = user.open("users").await.unwrap();

        // An open file outlives its session, although only its owner may open it again.
        let sessions = cluster.json(&["session", "list"]);
        let is_ours = |session: &&serde_json::Value| {
            session["name"].as_str().unwrap().ends_with(&format!("[{}]", std::process::id()))
        };
        let ours = sessions["sessions"].as_array().unwrap().iter().find(is_ours).unwrap();
        _ = cluster.dfs(&["session", "evict", &ours["session"].to_string(), "--yes"]);
        assert!(user.try_exists("users").await.unwrap());
        assert_eq!(open.read_bytes_at(9, 0).await.unwrap(), "m");
        open.close().await.unwrap();
        root.close().await.unwrap();
    });
}

#[test]
fn every_local_user_acts_as_the_mapped_one() {
    let cluster = Cluster::secure(&["--servers", "1", "--replicas", "1"]);
    sh(
        &cluster.mount(),
        "mkdir -m 700 a; chown 5000:5000 a; cd a; mkdir -m 700 private; echo x >theirs; chmod 600 theirs
        chown 1000:1000 private theirs",
    );
    let (_, mount) = export(&cluster, "guest", &["--path", "/a", "--squash", "5000:5000"]);
    run(
        &mount,
        r#"for uid in 0 1000 1001; do
            as $uid bash -euc 'umask 077; mkdir -p d/e; cd d; echo one >e/f; echo two >>e/f; chmod 700 e/f
                touch -d 2001-01-01 e/f; test -w e/f; ln e/f hard; ln -s e/f soft; mv e/f g; cp g h; truncate -s 4 h
                cp /bin/true run; ./run; mkdir t; tar cf - g h | tar xf - --no-same-owner -C t; cmp h t/h
                cp -p g kept; cp -a e e2; sed -i s/one/1/ g; install -m 750 g installed; [ $UID = 0 ] || chown $UID g
                [ "$(stat -c %u g)" = $((UID ? UID : 5000)) ]'
            [ "$(stat -c %u:%g d/g)" = 5000:5000 ]
            as 1002 rm -r d

            # The local owner's uid gives no rights.
            fails "Permission denied" as $uid cat theirs
            fails "Permission denied" as $uid ls private
            fails "Permission denied" as $uid bash -c 'cd private'
            fails "Operation not permitted" as $uid chmod 644 theirs
            as $uid test ! -r theirs
        done"#,
    );
}
