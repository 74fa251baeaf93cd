//! Snapshots, their schedules, restores and clones.

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

/// Changes the tree `t` of `sample` in every way, from inside and from outside.
const CHANGES: &str = r#"
    mkdir -p out/dir; put out/dir/f outside; put out/file outside
    ln t/sub/deep/file out/alias; echo more >> out/alias
    dd if=/dev/zero of=t/sub/data bs=4k seek=3 count=1 conv=notrunc status=none; truncate -s 1M t/sub/data
    : > t/one; echo rewritten > t/sub/link; echo end >> t/sparse
    chmod 700 t/sub; chown 7:7 t/fifo; setfattr -n user.note -v changed t/sub; setfacl -b t/sub/data
    mv out/dir out/file t/; mv t/locked out/; put out/locked/in moved; touch out/locked/new
    mv t/sub/deep t/deep; rm t/null t/sub/symlink; rmdir t/empty; put t/empty 'now a file'
"#;

#[test]
fn snapshot_is_read_only_and_never_changes() {
    let cluster = Cluster::up(&["--", "master", "--snapshot-records", "1000"]);
    let shell = Shell::new(&cluster);
    shell.run(
        r#"sample t; remember t first; says 'has no snapshots' dfs snapshot list t; test ! -e t/.snapshots
        says 'Created t/.snapshots/first' dfs snapshot create t first
        is '' find t -name .snapshots; is first ls t/.snapshots
        fails 'exists' dfs snapshot create t first
        for name in a/b .. ''; do fails 'cannot create snapshot' dfs snapshot create t "$name"; done
        dfs snapshot create t "$(printf %0255d 0)"; dfs snapshot delete t "$(printf %0255d 0)"
        fails 'cannot create snapshot' dfs snapshot create t "$(printf %0256d 0)"
        fails 'not a directory' dfs snapshot create t/one x; says "dfs snapshot list $MNT/t" dfs snapshot list t/sub
        for command in 'trash list' 'quota show' 'snapshot list'; do fails 'in a snapshot' dfs $command t/.snapshots/first; done
        cd t/.snapshots/first
        for change in 'touch new' 'rm one' 'mkdir ../new' 'chmod 600 one' 'mv one two' 'truncate -s 0 one' 'put one x' \
          'setfattr -n user.x -v y one' 'ln one two' 'rmdir empty'; do fails 'Read-only' $change; done"#,
    );
    shell.run(CHANGES);
    shell.run(
        "remember t second; dfs snapshot create t second; remember t/sub inner; dfs snapshot create t/sub inner
        remember . all; dfs snapshot create . all
        rm -r out t/dir t/sub/*; fill t/file 1; fails 'not empty' rmdir t/sub; dfs trash purge .; sync .",
    );
    // A new mount has cached nothing.
    let check = || {
        let fresh = cluster.mount_again();
        Shell::new(&cluster).at(&fresh.0).run(
            r#"for name in first second; do matches t/.snapshots/$name $name; done
            matches t/sub/.snapshots/inner inner; matches .snapshots/all all
            is '["first","second","inner"]' json '[.snapshots[].name]' snapshot list t --recursive"#,
        );
    };
    check();
    shell.run("restart_master");
    check();
    shell.run(
        r#"checkpoints() { find "$LOCAL/cluster/master" -name '*.snap'; }; before=$(checkpoints)
        mkdir filler; (cd filler; for n in $(seq 1000); do mkdir $n; sync .; done)
        eventually eval '[ "$(checkpoints)" != "$before" ]'; restart_master"#,
    );
    check();
    shell.fsck();
    shell.run(
        "dfs snapshot delete t second; dfs snapshot delete . all; dfs snapshot delete t/sub inner
        rm -r t/*; dfs trash purge .; matches t/.snapshots/first first
        dfs snapshot delete t first; test ! -e t/.snapshots; fails 'no snapshot named' dfs snapshot delete t first",
    );
    shell.wait_for_chunks(0);
    shell.fsck();
}

#[test]
fn restore_returns_a_tree_or_one_path() {
    let cluster = Cluster::up(&[]);
    let shell = Shell::new(&cluster);
    shell.run("sample t; remember t first; dfs snapshot create t first; dfs trash set t --keep off");
    shell.run(CHANGES);
    shell.run(
        r#"dfs snapshot restore t first sub/deep/file; is deep cat t/sub/deep/file; is '2750 5001' stat -c '%a %u' t/sub/deep
        dfs snapshot restore t first "$MNT/t/locked/"; is in cat t/locked/in
        dfs snapshot restore t first t/null; test -c t/null; is rewritten cat t/one
        fails 'has no file' dfs snapshot restore t first file
        fails 'has no ../out' dfs snapshot restore t first ../out
        dfs snapshot restore t first; matches t first; is moved cat out/locked/in
        is '[0,0]' json '[.created, .removed]' snapshot restore t first
        dfs trash restore t/dir --to undone; is outside cat undone/f
        fill t/sub/data 1; matches t/.snapshots/first first

        mkdir -p hidden/.snapshots; says 'hides the snapshots' dfs snapshot create hidden s
        mv hidden/{.snapshots,real}; is s ls hidden/.snapshots"#,
    );
    shell.fsck();
}

#[test]
fn clones_share_data_and_change_independently() {
    let cluster = Cluster::up(&[]);
    let shell = Shell::new(&cluster);
    shell.run(
        r#"sample t; remember t t; chunks=$(status .chunks)
        dfs clone t copy/; matches copy t; test copy/one -ef copy/sub/link; is true status ".chunks <= $chunks"
        dfs clone t/sub/data data; cmp data t/sub/data
        for to in copy data t/sub/symlink; do fails 'it exists' dfs clone t $to; done
        fails 'there is no directory' dfs clone t no/such; fails 'No such file' dfs clone missing x
        fails 'not on a dfs mount' dfs clone t "$LOCAL/x"
        mkdir small; dfs quota set small --inodes 5; fails 'quota exceeded' dfs clone t small/t
        is 0 status .protection.snapshots
        mkdir many; ln -s $(seq 2049) many; dfs clone many more; is "$(ls many)" ls more
        dfs snapshot create t s; dfs clone t/.snapshots/s from-snapshot; dfs clone t t/inside; matches t/inside t"#,
    );
    shell.run(CHANGES);
    shell.run(
        "matches copy t; fill copy/sub/data 1; put copy/one changed; matches from-snapshot t
        dfs snapshot delete t s; rm -r t out small copy; dfs trash purge .; restart_master; matches from-snapshot t
        rm -r from-snapshot data; dfs trash purge .",
    );
    shell.wait_for_chunks(0);
    shell.fsck();
}

#[test]
fn owners_manage_snapshots_and_schedules() {
    let cluster = Cluster::up(&[]);
    Shell::new(&cluster).run(
        r#"mkdir -m 777 home; cd home; as 5001 sh -c 'mkdir d; echo open > d/open; umask 77; echo secret > d/secret'
        as 5001 dfs snapshot create d s
        for command in 'create d x' 'delete d s' 'restore d s' 'schedule d --daily 1'; do
          fails 'cannot' as 5002 dfs snapshot $command
        done
        is open as 5002 cat d/.snapshots/s/open; fails 'Permission denied' as 5002 cat d/.snapshots/s/secret
        fails 'skipped 1 entry' as 5002 dfs clone d copy; is open ls copy; is 5002 stat -c %u copy/open
        fails 'permission denied' as 5002 dfs clone d/secret secret
        fails 'permission denied' as 5002 dfs clone d/.snapshots/s/secret secret
        fails 'permission denied' as 5002 dfs clone d/open d/intruder
        as 5001 rm d/secret; as 5001 dfs snapshot restore d s; is secret cat d/secret

        says 'has no schedule' dfs snapshot schedule d
        as 5001 dfs snapshot schedule d --hourly 2 --daily 1
        says 'keeps 2 hourly, 1 daily, 4 weekly' as 5001 dfs snapshot schedule d --weekly 4
        kinds() { json '[.snapshots[].kind] | unique | join(" ")' snapshot list d; }
        eventually is 'daily hourly manual weekly' kinds
        is open cat d/.snapshots/weekly-*/open
        restart_master; is '{"daily":1,"hourly":2,"monthly":0,"weekly":4}' json .schedule snapshot schedule d
        says 'has no schedule' dfs snapshot schedule d --off; is 'daily hourly manual weekly' kinds
        exits 2 'cannot be used with' dfs snapshot schedule d --off --daily 1"#,
    );
}

#[test]
fn everything_survives_a_failover() {
    let cluster = Cluster::group(3, &[]);
    let shell = Shell::new(&cluster);
    shell.run("sample t; remember t t; dfs snapshot create t before; dfs quota set t --inodes 1k; sample old; remember old old");
    shell.run(CHANGES);
    // The commands run while the leader is killed and its successor is elected.
    shell.run(
        r#"rm -r old; remember t changed
        (for n in $(seq 10); do dfs snapshot create t s$n; done) & creating=$!
        eventually test -e t/.snapshots/s2; dfs dev kill --dir "$LOCAL/cluster" leader
        dfs clone t copy; wait $creating
        is 11 json '.snapshots | length' snapshot list t
        matches t/.snapshots/before t; matches t/.snapshots/s10 changed
        is "$(ls -R t/sub | tail -n +2)" tail -n +2 <(ls -R copy/sub)
        dfs trash restore old; matches old old
        is 1000 json '.quotas[0].inodes_limit' quota show t
        dfs snapshot restore t before; matches t t"#,
    );
    shell.fsck();
}
