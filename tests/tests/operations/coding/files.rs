//! Applications on coded files, beside a dead server and across a failover.

use dfs_tests::cluster::Cluster;

use super::{
    assert_same, chunks, fragment_servers, replica_servers, run, start, wait_for_chunks, wait_until_coded,
    wait_until_consistent,
};

/// Each sample, with a command that changes `$f` on the mount and in the model.
const CHANGES: [(&str, &str); 9] = [
    ("overwritten", "printf changed | dd of=$f bs=1 seek=1048573 conv=notrunc status=none"),
    ("appended", "seq 9999 >>$f"),
    ("shortened", "truncate -s 1500001 $f"),
    ("extended", "truncate -s 1100000 $f; truncate -s 4M $f"),
    ("emptied", "seq 99 >$f"),
    ("punched", "fallocate -p -o 500001 -l 1000000 $f"),
    ("sparse", "printf x | dd of=$f bs=1 seek=300000 conv=notrunc status=none"),
    ("copied", "cp $f $f.copy; echo more >>$f.copy"),
    ("database", "sqlite3 $f 'update t set v = upper(v) where id % 7 = 0'"),
];

fn create_samples(cluster: &Cluster) -> Vec<String> {
    let names = CHANGES.map(|(name, _)| name).join(" ");
    run(
        cluster,
        &format!(
            "mkdir model mnt/cold; dfs goal set mnt/cold 3 --cold 3+2 --cold-after 0; dfs quota set mnt/cold --bytes 200M
             mkdir mnt/cold/sub; cd model
             for f in {names} deleted; do head -c 3145728 /dev/urandom >$f; done
             fallocate -p -o 8192 -l 400000 sparse
             rm database
             sqlite3 database 'create table t(id integer primary key, v);
                 insert into t select value, printf(\"%.900c\", \"a\") from generate_series(1, 3000)'
             cp --sparse=always * ../mnt/cold/sub; cp -a . ../before"
        ),
    );
    names.split(' ').chain(["deleted"]).map(|name| format!("cold/sub/{name}")).collect()
}

#[test]
fn applications_use_coded_files_beside_a_dead_server() {
    let cluster = start("--servers 6 --replicas 3 --chunk-size 1MiB --gateway", "--lease-ms 3s");
    let samples = create_samples(&cluster);
    let samples: Vec<&str> = samples.iter().map(String::as_str).collect();
    // The database's last chunk is too small to be coded.
    wait_until_coded(
        &cluster,
        &samples.iter().copied().filter(|name| !name.ends_with("database")).collect::<Vec<_>>(),
    );
    wait_for_chunks(&cluster, &["cold/sub/database"], "stripes", |it| {
        it["stripe"].is_object() || it["index"] == 2
    });
    run(
        &cluster,
        "dfs snapshot create mnt/cold s; dfs clone mnt/cold/sub mnt/cold/clone; rm mnt/cold/sub/deleted",
    );

    // This client has written the file and never synced it.
    run(&cluster, "sync mnt/cold/sub/appended");
    run(&cluster, "cp mnt/cold/sub/punched mnt/copy-without-a-cold-layout");

    let dead = fragment_servers(&chunks(&cluster, samples[0])[1]).remove(0);
    cluster.dev("kill", &[&dead]);
    let leader = cluster.dev("kill", &["leader"]);
    for (name, change) in CHANGES {
        run(&cluster, &format!("for f in model/{name} mnt/cold/sub/{name}; do {change}; done"));
    }
    run(&cluster, "dfs trash restore mnt/cold/sub/deleted");
    let fetched = run(
        &cluster,
        r#"eval "$(dfs dev env --dir cluster)"
           curl -fsS --noproxy '*' --aws-sigv4 "aws:amz:$AWS_REGION:s3" -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
               -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/cold/clone/punched" | cmp - before/punched
           python3 -c 'import os; f = os.open("mnt/cold/clone/sparse", 0); print(os.lseek(f, 1 << 20, os.SEEK_DATA), os.lseek(f, 1 << 20, os.SEEK_HOLE))'"#,
    );
    assert_eq!(fetched.trim(), "1048576 3145728");
    let compare = || {
        let second = cluster.mount_again();
        let cold = second.0.join("cold").display().to_string();
        run(
            &cluster,
            &format!(
                "diff -r model {cold}/sub; diff -r before {cold}/clone; diff -r before {cold}/.snapshots/s/sub"
            ),
        );
    };
    compare();

    let explained = run(&cluster, "dfs chunk explain mnt/copy-without-a-cold-layout:2");
    assert!(explained.contains("coded 3+2"), "{explained}");

    [dead.as_str(), leader.trim()].into_iter().for_each(|member| _ = cluster.dev("start", &[member]));
    run(&cluster, "dfs snapshot remove mnt/cold s; dfs goal set mnt/cold --cold off --recursive");
    wait_for_chunks(
        &cluster,
        &["cold/clone/punched", "cold/sub/copied.copy", "cold/sub/deleted"],
        "replicas",
        |chunk| chunk["stripe"].is_null() && replica_servers(chunk).len() == 3,
    );
    run(&cluster, "echo after | tee -a model/deleted >>mnt/cold/sub/deleted");
    assert_same(&cluster, "cold/sub/deleted", "model/deleted");
    wait_until_consistent(&cluster);
}

#[test]
fn demo_shows_a_coded_chunk_gain_and_lose_replicas() {
    let cluster = start("--servers 3", "");
    let shown = cluster.dev("demo", &["--cold"]);
    let rows: Vec<&str> = shown.lines().filter(|line| line.ends_with("and 2+1 fragments")).collect();
    let has_replicas = |row: &&str| row.contains("(cs");
    assert!(shown.contains("encoded as 2+1 and verified") && rows.iter().any(has_replicas), "{shown}");
    assert!(!has_replicas(&rows[0]) && !has_replicas(rows.last().unwrap()), "{shown}");
}
