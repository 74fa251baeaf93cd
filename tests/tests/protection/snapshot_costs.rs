//! The data that snapshots hold, the removal of several at once, and the directories that they keep.

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

/// All sizes are in units of `$UNIT` bytes.
const HELPERS: &str = r#"
used() { json "[.snapshots[].used_bytes / $UNIT]" snapshot list "$@"; }
held() { json "[.paths[].snapshot_bytes / $UNIT]" du "$@"; }
freed() { json "[(.freed_bytes, .trash_bytes) / $UNIT]" snapshot remove --dry-run "$@"; }
snap() { dfs snapshot create "$@" >/dev/null; }
"#;

#[test]
fn reports_show_what_removing_snapshots_frees() {
    let cluster = Cluster::production(&[]);
    let shell = Shell::for_users(&cluster);
    let run = |script: &str| shell.run(&format!("UNIT=1048576{HELPERS}{script}"));
    run(r#"install -d -o 5001 -g 5001 home home/ann; install -d -m 700 -o 5002 -g 5002 home/bob; cd home
        dfs trash set . --keep off; mkdir ann/old bob/sub
        fill ann/first 1; fill ann/old/both 2; fill bob/sub/last 4; fill ann/live 3; snap . a
        rm ann/first; snap . b; rm -r ann/old; snap . c; rm bob/sub/last
        is '[1,0,0]' used .; is '[7,3,4,0]' held . ann bob ann/live
        is '[0,0]' freed . b; is '[3,0]' freed . a b; is '[1,0]' freed . a c; is '[7,0]' freed . --all
        says 'Removing 2 snapshots would free 3.0 MiB' dfs snapshot remove . a b --dry-run
        says '1.0 MiB  /home' dfs snapshot list .; says '7.0 MiB' dfs du .

        # A clone keeps the data, and so does the trash. Files that shared a chunk count it once.
        fill ann/f 1; dfs clone ann/f ann/g; snap ann own; rm ann/f; is '[0]' used ann
        dfs trash set ann --keep 1h; rm ann/g; is '[0]' used ann; is '[0,1]' freed ann own
        dfs trash purge ann; eventually is '[1]' used ann; is '[4]' held ann
        # Snapshots of two directories hold this file.
        fill bob/sub/f 2; snap bob/sub inner; snap . d; rm bob/sub/f
        is '[0,0]' freed bob/sub inner; is '[7,0]' freed . --all; is '[10,0]' freed . --all --recursive

        # Users learn nothing of a tree that they cannot reach, and cannot remove root's snapshots.
        is '["a","b","c","own","d"]' jq -c '[.snapshots[].name]' <(as 5001 dfs --json snapshot list . --recursive)
        fails 'so this needs' as 5001 dfs snapshot remove ann own --dry-run
        as 5001 dfs snapshot create ann mine; fails 'so this needs' as 5001 dfs snapshot remove ann --all
        is own ls ann/.snapshots
        fails 'no snapshot named x' dfs snapshot remove . a x; exits 2 required dfs snapshot remove ."#);
    // The prediction is compared with the chunks that are deleted, under a new leader.
    shell.wait_for_chunks(6);
    cluster.dev("kill", &[&cluster.leader()]);
    run(
        r#"cd home; eventually is '[3,0]' freed . a b; is '["a","b"]' json '[.snapshots[].name]' snapshot remove . b a"#,
    );
    shell.wait_for_chunks(4);
    run("cd home; is '[4,0]' used .; dfs snapshot remove . --all --recursive; is '[0]' held .");
    shell.wait_for_chunks(1);
}

/// The history takes several slices, and the file several visits.
#[test]
fn count_is_exact_for_a_large_file_with_many_versions() {
    let cluster = Cluster::up(&["--chunk-size", "64KiB"]);
    Shell::new(&cluster).run(&format!(
        r#"UNIT=65536{HELPERS}install -d -o 5001 -g 5001 d; fill d/image 32
        for n in $(seq 70); do
          as 5001 dfs snapshot create d $n; echo x | dd of=d/image bs=64k seek=$((n * 7)) conv=notrunc status=none
        done
        is '[70,0]' freed d --all; is '[10,0]' freed d $(seq 10); is '[0,0]' freed d $(seq 2 70); is '[70]' held d/image
        is $((70 * UNIT)) json '.users[0].bytes' snapshot limit"#
    ));
}

#[test]
fn users_limit_counts_rewritten_data_but_not_appended_data() {
    let cluster = Cluster::production(&[]);
    Shell::for_users(&cluster).run(
        r#"install -d -o 5001 -g 5001 home; dfs quota set home --bytes 3M; fill home/log 2; echo start >> home/log
        charged() { json '.users[0].bytes / 1048576 | floor' snapshot limit; }
        for n in 1 2 3 4; do as 5001 dfs snapshot create home $n; echo line >> home/log; done; is 0 charged
        as 5001 dfs snapshot create home 5; echo x | dd of=home/log conv=notrunc status=none; is 2 charged
        as 5001 dfs snapshot create home 6; head -c 2500k /dev/urandom > home/log; is 4 charged
        fails 'earlier snapshots hold' as 5001 dfs snapshot create home 7"#,
    );
}

#[test]
fn appended_byte_does_not_exempt_overwrites_without_bound() {
    let cluster = Cluster::production(&["--chunk-size", "1MiB"]);
    Shell::for_users(&cluster).run(
        r#"install -d -o 5001 -g 5001 home; dfs quota set home --bytes 3M; dfs snapshot limit 6
        rewrite() { for f in a b c; do head -c $((900 + $1))k /dev/urandom | dd of=home/$f conv=notrunc,fsync status=none; done; }
        rewrite 0; for n in 1 2 3 4; do as 5001 dfs snapshot create home $n; rewrite $n; done
        fails 'earlier snapshots hold' as 5001 dfs snapshot create home 5"#,
    );
}

#[test]
fn directory_that_snapshots_keep_is_explained_and_can_be_removed() {
    let cluster = Cluster::production(&[]);
    let shell = Shell::for_users(&cluster);
    shell.run(
        r#"install -d -o 5001 -g 5001 home home/sub; dfs snapshot schedule home --monthly 6
        # The disks are on the same filesystem as this directory.
        echo x > "$LOCAL/probe"; disks=null; cp --reflink=always "$LOCAL/probe" "$LOCAL/clone" 2>/dev/null || disks=3
        is $disks jq .without_reflinks.disks <(as 5001 dfs --json snapshot schedule home/sub --monthly 2)
        warnings=$(as 5001 dfs snapshot schedule home/sub --monthly 1 2>&1 | grep -c 'can take 64.0 MiB per snapshot' || true)
        is $warnings jq -n "if $disks then 1 else 0 end"
        eventually is '["monthly","monthly"]' json '[.snapshots[].kind]' snapshot list home --recursive
        for _ in 1 2; do fails 'not empty' rm -r home; done
        says 'is empty, but cannot be removed' as 5001 dfs snapshot list home/sub
        is 1 grep -c 'snapshots keep 1 empty directory.*: /home/sub$' <(as 5001 dfs doctor)"#,
    );
    assert!(String::from_utf8_lossy(&cluster.try_dfs(&["doctor"]).stdout).contains("1 empty directory"));
    let events = || cluster.dfs(&["events", "--kind", "rmdir-refused"]);
    cluster.wait_for("the event", |_| events().contains("/home/sub is empty"));
    assert_eq!(events().matches("is empty").count(), 1);
    shell.run("dfs snapshot schedule home --off --recursive; dfs snapshot remove home --all --recursive; sleep 2; rm -r home");
}
