//! In a secure cluster, a client credential reaches the usage, quotas, trash and snapshots of its export only.

use std::path::PathBuf;

use dfs_tests::cluster::{Cluster, SecondMount};

use crate::shell::Shell;

/// Joins a client that is limited to `/a`, and mounts its export.
fn export(cluster: &Cluster, name: &str, options: &[&str]) -> (PathBuf, SecondMount) {
    let credential = cluster.join(name, &[&["--role", "client", "--path", "/a"], options].concat());
    let mount = cluster.mount_again_with(&format!("credential={}", credential.display()));
    (credential, mount)
}

#[test]
fn trash_works_on_a_mount_that_is_wider_than_the_export() {
    let cluster = Cluster::production(&[]);
    let admin = Shell::new(&cluster).with_credential(cluster.admin_credential());
    admin.run("mkdir -p home/a/dir b; put home/a/dir/file mine; put b/file other; rm -r home/a/dir b/file");
    let credential = cluster.join("user", &["--role", "client", "--path", "/home/a", "--squash", "none"]);
    Shell::new(&cluster).with_credential(credential).run(
        "dfs trash restore home/a/dir; is mine cat home/a/dir/file
        fails 'outside the export' dfs trash list b; fails 'outside the export' dfs trash list home",
    );
}

#[test]
fn credential_is_confined_to_its_export() {
    let cluster = Cluster::secure(&[]);
    let admin = Shell::new(&cluster).with_credential(cluster.admin_credential());
    admin.run(
        "mkdir -p a/sub b; for dir in a b; do put $dir/kept $dir; put $dir/deleted $dir; rm $dir/deleted; done
        dfs quota set . --bytes 1G; dfs quota set a --bytes 100M; dfs quota set b --bytes 1M
        dfs snapshot create . whole; dfs snapshot create b outside",
    );
    let (credential, mount) = export(&cluster, "writer", &["--squash", "none"]);
    let client = Shell::new(&cluster).at(&mount.0).with_credential(credential);
    client.run(
        r#"is 3 json '.paths[0].inodes' du .; says 104857600 df -B1 --output=size .
        is "$PWD/deleted" json '.entries[].path' trash list .
        dfs trash restore deleted; is a cat deleted
        is '[]' json .snapshots snapshot list . --recursive; test ! -e .snapshots
        dfs snapshot create . inside; rm kept; is a cat .snapshots/inside/kept
        dfs snapshot restore . inside kept; dfs clone .snapshots/inside/kept sub/old; dfs clone kept sub/new
        is $'a\na' cat sub/old sub/new
        dfs quota set sub --bytes 10M; fails 'cannot change the quota' dfs quota remove .
        fails 'cannot' dfs quota set --user 5001 --bytes 1T
        is '["/a/sub","/a",null]' json '[.quotas[].name]' quota show sub
        is '["/a","/a/sub"]' json '[.quotas[].name]' quota list"#,
    );
    // The first mount supplies the inode numbers outside the export.
    client.run(
        r#"cd "$MNT"
        for command in 'du b' 'du .snapshots/whole' 'quota show b' 'quota remove b' 'trash list b' 'trash purge b' \
          'trash restore b/deleted --to a/taken' 'trash set b --keep off' 'snapshot list b' 'snapshot create b x' \
          'snapshot delete b outside' 'snapshot schedule b --daily 1' 'snapshot restore b outside' 'clone b a/taken' \
          'clone b/.snapshots/outside/kept a/taken' 'clone .snapshots/whole/b a/taken' 'clone a/kept b/planted'; do
          fails 'export' dfs $command
        done
        test ! -e a/taken; is kept ls b"#,
    );
    client.run("rm sub/old; dfs trash purge .; rm sub/new");
    admin.run(
        "dfs trash restore b/deleted; ln b/kept b/link; rm b/link
        fails 'boundary of an export' dfs trash restore b/link --to a/taken",
    );

    let changes = r#"for command in 'quota set sub --bytes 1' 'trash set . --keep off' 'snapshot create . x' \
          'snapshot delete . inside' 'snapshot schedule . --daily 1' 'snapshot restore . inside'; do
          fails "$refusal" dfs $command
        done
        is a cat .snapshots/inside/kept; says inside dfs snapshot list .; dfs du .; dfs quota show ."#;
    let (credential, mount) = export(&cluster, "reader", &["--ro", "--squash", "none"]);
    Shell::new(&cluster).at(&mount.0).with_credential(credential).run(&format!(
        "refusal=read-only; {changes}
        says sub/new dfs trash list .
        for command in 'trash restore sub/new' 'trash purge .' 'clone kept x'; do fails read-only dfs $command; done"
    ));
    let (credential, mount) = export(&cluster, "squashed", &[]);
    admin.run("mkdir -m 777 a/open");
    Shell::new(&cluster).at(&mount.0).with_credential(&credential).run(
        "cd open; mkdir dir; put dir/file text; dfs clone dir/file file; dfs clone dir tree
        is $'text\ntext' cat file tree/file",
    );
    Shell::new(&cluster).at(&mount.0).with_credential(credential).run(&format!(
        "refusal='maps root'; {changes}
        is '[]' json .entries trash list ."
    ));
    admin.run("dfs trash restore a/sub/new");
    admin.fsck();
}
