//! Quotas of directories, users and groups.

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

#[test]
fn directory_quotas_limit_inodes_and_bytes() {
    let cluster = Cluster::up(&[]);
    let shell = Shell::new(&cluster);
    shell.run(
        r#"says 'No quotas' dfs quota list
        mkdir -p few/sub out/tree; touch out/file out/tree/{1,2}
        dfs quota set few --inodes 3
        touch few/a; is false json '.quotas[0].full' quota show few
        touch few/sub/b; is true json '.quotas[0].full' quota show few
        for make in touch mkdir mkfifo 'ln -s x' 'mv out/file'; do fails 'quota exceeded' $make few/sub/c; done
        mv few/a few/sub/a; ln few/sub/a few/link; mv out/file few/sub/b
        rm few/sub/b; touch few/c
        fails 'quota exceeded' dfs trash restore few/sub/b
        dfs quota set few --inodes 5; fails 'quota exceeded' mv out/tree few/
        dfs quota set few --inodes 6; mv out/tree few/
        is '["/few/sub","/few"]' json '[.quotas[].name]' quota show few/sub
        says 'already at its limit' dfs quota set few --inodes 1
        rm -r few/*; touch few/again"#,
    );
    shell.run(
        r#"mkdir small; dfs quota set small --bytes 4M; dfs quota set small --inodes 5M
        is '[4194304,5000000]' json '.quotas[0] | [.bytes_limit, .inodes_limit]' quota show small
        says 4194304 df -B1 --output=size small
        fill small/f 3; fill small/f 1
        fails 'quota exceeded' fill small/f 2
        is true json '.quotas[0].bytes <= 5 * 1048576' quota show small
        touch small/empty; fill out/big 1
        fails 'quota exceeded' mv out/big small/
        fails 'quota exceeded' dfs clone out/big small/clone
        dd if=/dev/zero of=small/f bs=1M count=1 conv=notrunc,fsync status=none
        restart_master
        fails 'quota exceeded' fill small/g 2
        rm small/{f,g}; mv out/big small/; fill small/h 2
        dfs quota set small --bytes none; fill small/h 4
        is '["/few","/small"]' json '[.quotas[].name]' quota list
        dfs quota remove small; says 'has no quota' dfs quota remove small; rm -r few
        is '[]' json .quotas quota list

        exits 2 'not a count' dfs quota set small --inodes 5MB
        exits 2 'required' dfs quota set small
        exits 2 'cannot be used with' dfs quota show small --user 0
        exits 2 'no such user' dfs quota show --user no-such-user
        fails 'not a directory' dfs quota set small/h --bytes 1G"#,
    );
    shell.fsck();
}

#[test]
fn user_and_group_quotas_follow_ownership() {
    let cluster = Cluster::up(&[]);
    let shell = Shell::new(&cluster);
    shell.run("mkdir -m 777 user group; restart_master");
    for (kind, id, chown) in [("user", 5001, "chown"), ("group", 5002, "chgrp")] {
        shell.run(&format!(
            r#"cd {kind}; write() {{ as {id} dd if=/dev/urandom of=$1 bs=1M count=$2 conv=fsync status=none; }}
            dfs quota set --{kind} {id} --inodes 2 --bytes 2M
            as {id} touch a b; fails 'quota exceeded' as {id} touch c
            as 5003 touch other; fails 'quota exceeded' {chown} {id} other
            as {id} rm b; {chown} {id} other; {chown} 0 other
            write a 2; fails 'quota exceeded' write b 2; rm b
            fill big 1; fails 'quota exceeded' {chown} {id} big
            as {id} rm a; {chown} {id} big
            is '[1,1048576]' json '.quotas[0] | [.inodes, .bytes]' quota show --{kind} {id}
            says '2.0 MiB' as {id} dfs quota show --{kind} {id}
            fails 'cannot read the quota' as 5003 dfs quota show --{kind} {id}
            fails 'cannot change the quota' as {id} dfs quota remove --{kind} {id}"#
        ));
    }
    shell.run(
        r#"is '["user"]' jq -c '[.quotas[].type]' <(as 5001 dfs --json quota list)
        as 5001 mkdir user/own; fails 'cannot change the quota' as 5001 dfs quota set user/own --bytes 1T
        is '[0,"root"]' json '.quotas[0] | [.id, .name]' quota show --user root
        is '[0,"root"]' json '.quotas[0] | [.id, .name]' quota show --group root"#,
    );
    shell.fsck();
}
