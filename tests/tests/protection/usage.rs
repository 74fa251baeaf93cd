//! `dfs du` against a recount, and the forms of paths that all these commands accept.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use dfs_tests::cluster::Cluster;
use dfs_tests::real::clock;

use crate::shell::Shell;

fn collect(path: &Path, inodes: &mut BTreeMap<u64, Metadata>) {
    let found = path.symlink_metadata().unwrap();
    if found.is_dir() {
        path.read_dir().unwrap().for_each(|entry| collect(&entry.unwrap().path(), inodes));
    }
    inodes.insert(found.ino(), found);
}

/// Returns the inodes, length and bytes that `dfs du` reports, and those that a walk finds.
fn report_and_recount(cluster: &Cluster, path: &Path) -> ([u64; 3], [u64; 3]) {
    let mut inodes = BTreeMap::new();
    collect(path, &mut inodes);
    let files = || inodes.values().filter(|inode| inode.is_file());
    let found = [
        inodes.len() as u64,
        files().map(Metadata::len).sum(),
        files().map(|file| file.blocks() * 512).sum(),
    ];
    let report = cluster.json(&["du", path.to_str().unwrap()]);
    (["inodes", "length", "bytes"].map(|key| report["paths"][0][key].as_u64().unwrap()), found)
}

#[track_caller]
fn assert_matches_recount(cluster: &Cluster, path: &str, after: &str) {
    let what = format!("{path:?} after {after}");
    clock::retry(Duration::from_secs(30), &what, || {
        let (reported, found) = report_and_recount(cluster, &cluster.path(path));
        assert!(reported[..2] == found[..2] && reported[2] <= found[2], "{what}: {reported:?}, {found:?}");
        // The master frees the empty chunk of a sparse file in the background. A cached stat shows its blocks until the lease ends.
        if reported == found { Ok(()) } else { Err((reported, found)) }
    });
}

#[test]
fn du_equals_a_recount_after_every_change() {
    let cluster = Cluster::up(&[]);
    let shell = Shell::new(&cluster);
    for change in [
        "sample a; mkdir b",
        "fill a/sub/data 1; truncate -s 5000 a/sparse",
        "mv a/sub/deep b/",
        "put a/new text; mv a/new b/deep/file",
        "rm a/one; : > a/sub/data",
        "cp -a a b/copy; rm -r a/locked",
        "dfs trash restore a/locked",
        "dfs snapshot create b s; dfs clone b/copy a/clone; rm -r b/copy",
        "dfs snapshot restore b s",
        "restart_master",
    ] {
        shell.run(change);
        for path in ["", "a", "b", "a/sub/data"] {
            assert_matches_recount(&cluster, path, change);
        }
    }
    shell.run(
        "mkdir x y; fill x/f 1; ln x/f y/f
        is '[1048576,0]' json '[.paths[].bytes]' du x y
        rm x/f
        is '[0,1048576]' json '[.paths[].bytes]' du x y
        says 1048576 getfattr --only-values -n dfs.usage y
        rm y/f
        is '[0,1048576]' json '.paths[0] | [.bytes, .trash_bytes]' du y",
    );
    shell.fsck();
}

#[test]
fn du_accepts_every_form_of_path() {
    let cluster = Cluster::up(&[]);
    let shell = Shell::new(&cluster);
    shell.run(
        r#"mkdir -p t/{small/inner/most,big} $'odd\xff' wide; fill t/big/f 1
        is 't t/big t/small' json '[.paths[].path] | join(" ")' du t --depth 1
        is 't t/big t/small t/small/inner' json '[.paths[].path] | join(" ")' du t --depth 2
        mkdir wide/first; ln -s $(seq 8191) wide; mkdir wide/next-page
        is 'wide wide/first wide/next-page' json '[.paths[].path] | join(" ")' du wide --depth 1
        says 'odd\xff' dfs du $'odd\xff'
        ln -s t link; ln -s "$MNT/t" "$LOCAL/into"
        is '[6]' json '[.paths[].inodes] | unique' du t/ ./t/big/.. link "$LOCAL/into" "$MNT/t"
        (cd t; is 6 json '.paths[0].inodes' du)
        fails 'missing: No such file' dfs du missing t
        fails '1.0 MiB' dfs du missing t
        fails 'not on a dfs mount' dfs du "$LOCAL"
        chmod 700 t/small
        fails 'permission denied' as 5001 dfs du t --depth 2

        mkdir "$LOCAL/part"; dfs-fuse --master "$(address)" -o subdir=/t "$LOCAL/part"
        trap 'umount "$LOCAL/part"' EXIT
        is 6 json '.paths[0].inodes' du "$LOCAL/part"
        rm -r t/big; dfs trash restore "$LOCAL/part/big"; test -s t/big/f"#,
    );

    let other = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    let (path, address) = (other.mount(), other.dev("addr", &[]));
    shell.run(&format!(
        "fails 'different clusters' dfs clone t {}/t
        fails 'another cluster' dfs --master {} trash purge t",
        path.display(),
        address.trim()
    ));
    shell.run(
        "dfs dev kill --dir $LOCAL/cluster master; fails 'cannot connect' dfs du $MNT/t
        dfs dev start --dir $LOCAL/cluster master",
    );
}
