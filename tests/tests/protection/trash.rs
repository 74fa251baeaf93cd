//! The trash: deleted trees, earlier versions, ownership and retention.

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

#[test]
fn deleted_tree_returns_after_the_master_is_killed() {
    let cluster = Cluster::up(&[]);
    let shell = Shell::new(&cluster);
    // `many` has more entries than one batch of a restore.
    shell.run(
        r#"sample tree; remember tree tree; mkdir many; (cd many; mkdir $(seq 1024))
        count=$(find tree -printf x | wc -c)
        rmdir many/* many; rm -rf tree; sync .; restart_master
        says "tree/ (and $((count - 1)) entries below)" dfs trash list .
        says '825 older rows are not shown' dfs trash list many
        says 'Restored 1025 entries' dfs trash restore many; is 1025 json '.paths[0].inodes' du many
        is "$count" json '.entries | length' trash list tree/
        says "Restored $count entries" dfs trash restore tree
        matches tree tree; test tree/one -ef tree/sub/link
        says 'nothing for tree' dfs trash list tree; fails 'nothing was restored' dfs trash restore tree
        restart_master; matches tree tree"#,
    );
    shell.run(
        r#"sample t; remember t t; remember t/sub sub; rm -rf t
        dfs trash restore t/sub/deep/file; is 't t/sub t/sub/deep t/sub/deep/file' xargs < <(find t)
        dfs trash restore t; matches t t
        rm -rf t; dfs trash restore $'t/sub/odd \xff\nname' --to odd; is odd cat odd; test ! -e t
        dfs trash restore t/sub --to moved/; mv odd $'moved/odd \xff\nname'; dfs trash restore t; matches moved sub

        mkdir -p m/sub; put m/a old; put m/sub/b old; rm -r m; mkdir -p m/sub; put m/a new
        says 'Skipped m/a: it exists' dfs trash restore m; is $'new\nold' cat m/a m/sub/b
        rm m/sub/b; dfs trash restore m/sub --to copy; is old cat copy/b
        fails 'there is no directory' dfs trash restore m/a --to no/such; fails 'give --to a new path' dfs trash restore m/a --to copy

        ln -s m link; rm m/a; dfs trash restore link/a; rm link; dfs trash restore link; is new cat link/a
        mkdir -p gone/cwd; put gone/cwd/f here; (cd gone/cwd; rm -r "$MNT/gone"; dfs trash restore ..)
        is here cat gone/cwd/f"#,
    );
    shell.fsck();
}

#[test]
fn file_that_was_replaced_a_hundred_times_has_every_version() {
    let cluster = Cluster::up(&[]);
    let shell = Shell::new(&cluster);
    shell.run(
        r#"for n in $(seq 0 100); do echo $n > new; mv new replaced; echo $n > truncated; done
        sync . replaced truncated; restart_master
        for file in replaced truncated; do
          is "[100,[\"$file\"]]" json '.entries | [length, (map(.cause) | unique)]' trash list $file
          fails "dfs trash restore $file --id N --to NEW" dfs trash restore $file
          dfs trash restore $file --to $file.99
          ids=($(json '.entries[].id' trash list $file))
          for n in 0 1 50 98; do dfs trash restore $file --id ${ids[n]} --to $file.$n; done
          is $'0\n1\n50\n98\n99\n100' cat $file.{0,1,50,98,99} $file
          echo more >> $file.0; is $'0\nmore' cat $file.0
          fails "no entry ${ids[0]}" dfs trash restore $file --id ${ids[0]} --to again
        done"#,
    );
    shell.run(
        r#"versions() { json '.entries | length' trash list bounded; }
        for n in $(seq 0 127); do echo $n > bounded; done; is 127 versions
        echo 128 > bounded; is 128 versions
        echo 129 > bounded; eventually is 128 versions
        dfs trash restore bounded --id "$(json '.entries[0].id' trash list bounded)" --to oldest; is 1 cat oldest
        rm ./*; dfs trash purge bounded; is 0 versions; dfs trash purge ."#,
    );
    shell.wait_for_chunks(0);
    shell.fsck();
}

#[test]
fn users_reach_only_their_own_entries() {
    let cluster = Cluster::up(&[]);
    Shell::new(&cluster).run(
        r#"mkdir -m 777 shared; cd shared
        as 5001 sh -c 'mkdir mine; echo a > mine/a; echo b > b'; as 5002 sh -c 'echo secret > theirs'
        mkdir closed gone; put closed/c c; put gone/d d; chown 5001 closed/c gone/d
        rm -r mine b theirs closed/c gone
        is 'a b c d mine' jq -r '[.entries[].path | sub(".*/"; "")] | sort | join(" ")' <(as 5001 dfs --json trash list .)
        fails 'nothing of yours' as 5001 dfs trash restore theirs --to stolen
        fails 'no entry' as 5001 dfs trash restore . --id "$(json '.entries[0].id' trash list theirs)"
        as 5001 dfs trash restore mine; is a cat mine/a
        fails 'may not write' as 5001 dfs trash restore closed/c
        fails 'not in your trash' as 5001 dfs trash restore gone/d
        as 5001 dfs trash restore closed/c --to c; as 5001 dfs trash restore gone --to rescued; is $'c\nd' cat c rescued/d
        says 'Purged 1 entry' as 5001 dfs trash purge .
        as 5002 dfs trash restore theirs; is secret cat theirs
        as 5001 mkdir -m 777 common; as 5002 sh -c 'echo v > common/v'; as 5001 rm -rf common
        as 5001 dfs trash purge common; as 5002 dfs trash restore common/v --to v; is v cat v
        as 5001 sh -c 'mkdir -m 777 team; echo a > team/a'; as 5002 sh -c 'echo b > team/b'; as 5001 rm -rf team
        says 'Only your own files' as 5001 dfs trash restore team; as 5002 dfs trash restore team; is $'a\nb' cat team/a team/b
        as 5001 sh -c 'echo 1 > f; echo 2 > f; echo 3 > new; mv new f'
        says 'dfs trash list f2' as 5001 dfs trash restore f --to f2; as 5001 dfs trash restore f2 --to f1; is $'1\n2\n3' cat f1 f2 f
        fails 'cannot set the retention' as 5001 dfs trash set . --keep off
        as 5001 dfs trash set mine --keep 7d"#,
    );
}

#[test]
fn retention_is_inherited_and_entries_expire() {
    let cluster = Cluster::up(&[]);
    let shell = Shell::new(&cluster);
    shell.run(
        r#"mkdir -p off/sub short long; is '[86400,true]' json '[.keep_s, .inherited]' trash list long
        says 'off in off' dfs trash set off --keep off; says 'kept for 7 d' dfs trash set long --keep 7d
        for dir in off/sub short long; do put $dir/f text; done
        rm off/sub/f long/f; says 'dfs trash set off/sub --keep 24h' dfs trash list off/sub
        dfs trash set long --keep 1s; dfs trash set short --keep 3s
        between=$(date +%s%3N); rm short/f
        eventually is 0 json '.entries | length' trash list short
        is true json '.entries[0].expires_in_s > 6 * 86400' trash list long
        since() { echo $(($(date +%s%3N) - between))ms; }
        says 'only older entries' dfs trash list long --since $(since)
        mkdir long/new; dfs trash set long --keep inherit; rmdir long/new
        eventually eval 'dfs trash restore long --since $(since)'; is new ls long
        exits 2 'missing a unit' dfs trash set long --keep 7"#,
    );
    shell.wait_for_chunks(1);
    shell.run("dfs trash restore long/f; is text cat long/f");
    shell.fsck();
}
