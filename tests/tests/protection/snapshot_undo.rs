//! Restores and backups from snapshots in the production configuration.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

#[test]
fn restores_respect_quotas_links_and_owners() {
    let cluster = Cluster::production(&[]);
    let (admin, users) =
        (Shell::new(&cluster).with_credential(cluster.admin_credential()), Shell::for_users(&cluster));
    admin.run(
        "mkdir -p t/{left,right/deep}; fill t/left/big 3; fill t/right/deep/small 1; put t/one same; cp -p t/one t/two
        touch -d 2020-02-02 t/e{1,2,3}; put t/pair linked; ln t/pair t/left/pair; chown -R 5001:5001 t; chmod 777 t t/right
        dfs snapshot create t s; remember t t; dfs quota set t --bytes 5M --inodes 12; dfs quota set t/left --bytes 4M
        dfs quota set --user 5001 --bytes 5M",
    );
    users.run(
        r#"mv t/right/deep/small t/small; mv t/left/big t/right/; mv t/small t/left/
        ln -f t/e1 t/e2; ln t/e3 outside; rm t/pair; cp -p t/left/pair t/pair; rm t/one; rmdir t/right/deep
        remember t changed
        for path in '' one right/deep/small; do fails 'only the owner' as 5002 dfs snapshot restore t s $path; done
        matches t changed
        as 5001 dfs snapshot restore t s; matches t t; test t/pair -ef t/left/pair; is 1 stat -c %h outside

        rm -r t/right/deep; put t/left/big short; as 5001 sh -c 'mkdir t/kept'; mkdir -m 777 other
        as 5001 dd if=/dev/zero of=other/ballast bs=1M count=4 conv=fsync status=none; remember t changed"#,
    );
    admin.run("dfs quota set --user 5001 --bytes 4500K");
    users.run(
        r#"for path in '' left/big right/deep/small; do
          fails 'nothing was changed' as 5001 dfs snapshot restore t s $path
        done
        matches t changed; rm other/ballast"#,
    );
    cluster.dev("kill", &[&cluster.leader()]);
    users.run(
        "as 5001 dfs snapshot restore t s right/deep/small; is 5001 stat -c %u t/right/deep
        as 5001 dfs snapshot restore t s; matches t t",
    );
    admin.fsck();
}

#[test]
fn backups_skip_unchanged_files_in_snapshots_of_one_name() {
    let cluster = Cluster::production(&[]);
    let shell = Shell::new(&cluster).with_credential(cluster.admin_credential());
    let tools = r#"
        export RESTIC_PASSWORD=p RESTIC_REPOSITORY=$LOCAL/restic RESTIC_CACHE_DIR=$LOCAL/cache
        export BORG_BASE_DIR=$LOCAL BORG_REPO=$LOCAL/borg; s=$MNT/t/.snapshots/backup
        read_by_tools() {
          restic backup --json "$s" | jq -s '.[-1] | .files_new + .files_changed'
          borg create --list --filter AM "::$1" "$s" 2>&1 | { grep -c /dir/ || true; }
          tar -C "$s" -g "$LOCAL/tar.list" -cvf "$LOCAL/tar" . 2>/dev/null | { grep -c dir/. || true; }
        }
        numbers() { find "$@" -printf '%i %P\n' | sort; }
    "#;
    let run = |script: &str| shell.run(&format!("{tools}{script}"));
    run(r#"mkdir -p t/dir; for n in $(seq 40); do put t/dir/$n "old $n"; done; ln -s dir t/symlink
        # borg does not trust the file with the newest time.
        touch t/newest; dfs snapshot create t backup; restic -q init; borg init -e none
        is $'41\n40\n40' read_by_tools first; numbers "$s" > "$LOCAL/numbers""#);

    let path = |name: &str| cluster.path(&format!("t/.snapshots/backup/dir/{name}"));
    let held = ["2", "3"].map(|name| File::open(path(name)).unwrap());
    let numbers = held.each_ref().map(|file| file.metadata().unwrap().ino());
    // File 1 keeps its size and mtime, and is in the page cache. File 2 is open.
    run(
        r#"dfs snapshot delete t backup; touch -r t/dir/1 "$LOCAL/time"; put t/dir/1 'new 1'; touch -r "$LOCAL/time" t/dir/1
        put t/dir/2 'new 2'; dfs snapshot create t backup; dfs snapshot create t other
        is $'2\n2\n2' read_by_tools second; diff -r t "$s"; numbers "$s" > "$LOCAL/second"
        diff <(grep -v ' dir/2$' "$LOCAL/numbers") <(grep -v ' dir/2$' "$LOCAL/second")
        is '' eval 'numbers t t/.snapshots | cut -d" " -f1 | uniq -d'
        dfs clone "$s/dir/1" clone; is 'new 1' cat clone; rm t/symlink; dfs snapshot restore t backup symlink; test -L t/symlink"#,
    );
    assert_ne!(path("2").metadata().unwrap().ino(), numbers[0]);
    assert_eq!(path("3").metadata().unwrap().ino(), numbers[1]);
    for (file, text) in held.iter().zip([b"old 2\n", b"old 3\n"]) {
        let mut bytes = [0; 6];
        match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => assert_eq!(&bytes, text),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::StaleNetworkFileHandle),
        }
    }
    drop(held);

    let fresh = cluster.mount_again();
    let dir = fresh.0.join("t/.snapshots/backup/dir");
    assert_eq!(dir.join("2").metadata().unwrap().ino(), numbers[0]);
    for entry in dir.read_dir().unwrap().map(Result::unwrap) {
        let listed = std::os::unix::fs::DirEntryExt::ino(&entry);
        assert!(listed < 1 << 53 && listed == entry.metadata().unwrap().ino());
    }
    // Mounted by themselves, snapshots have the same numbers whatever their names.
    run(r#"for name in backup other; do
          mkdir "$LOCAL/$name"
          DFS_STATE_DIR=$LOCAL/cluster/credentials/mount DFS_CREDENTIAL= dfs-fuse --master "$(address):/t/.snapshots/$name" "$LOCAL/$name"
          numbers "$LOCAL/$name" > "$LOCAL/$name.numbers" || true; umount "$LOCAL/$name"
        done
        says dir/40 cat "$LOCAL/other.numbers"; diff "$LOCAL"/{backup,other}.numbers"#);
}
