//! The restore of a metadata backup that is older than the fragments.

use super::{assert_same, run, start, wait_for_chunks, wait_until, wait_until_coded, wait_until_consistent};

#[test]
fn fragments_newer_than_the_backup_are_adopted() {
    let cluster = start("--servers 4 --chunk-size 1MiB", "--lease-ms 3s --session-lease-ms 5s");
    run(&cluster, "head -c 2M /dev/urandom >model; cp model mnt/early");
    run(&cluster, "dfs goal set mnt/early --cold 2+1 --cold-after 0");
    wait_until_coded(&cluster, &["early"]);
    // The backup has the size of `late`, and usually precedes its finalization.
    run(&cluster, "cp model mnt/late; mkdir mnt/after; sync mnt/after; dfs backup backup");
    run(&cluster, "dfs goal set mnt --cold 3+1 --cold-after 0 --recursive");
    wait_for_chunks(&cluster, &["early", "late"], "3+1", |chunk| chunk["stripe"]["code"]["data"] == 3);
    wait_until("the deletion of the old pieces", || {
        Some(run(&cluster, "find cluster/cs*/disk/chunks -name '*.chunk'"))
            .filter(|files| files.lines().count() != 16)
    });

    for member in ["mount", "master1", "master2", "master3"] {
        cluster.dev("kill", &[member]);
    }
    run(
        &cluster,
        "rm -r cluster/master[123]; dfs restore backup --to cluster/master1; dfs dev start --dir cluster master1",
    );
    cluster.wait_for("the hold", |status| status["servers_waiting"] == 4);
    let index = cluster.json(&["recover"])["last_index"].to_string();
    _ = cluster.dfs(&["recover", "--accept-metadata-loss", &index]);
    cluster.wait_for("the damage", |status| {
        status["replicas_unknown"] == 16 && status["chunks_unavailable"] == 4
    });
    assert!(!cluster.try_dfs(&["recover", "--delete-unknown", "--yes"]).status.success());

    assert_eq!(
        cluster.json(&["recover", "--adopt-fragments"]),
        serde_json::json!({"adopted": 4, "damaged": 0})
    );
    cluster.dev("start", &["mount"]);
    ["early", "late"].into_iter().for_each(|name| assert_same(&cluster, name, "model"));
    // The files return to the layouts in the backup.
    wait_for_chunks(&cluster, &["early"], "2+1", |chunk| chunk["stripe"]["code"]["data"] == 2);
    wait_for_chunks(&cluster, &["late"], "replicas", |chunk| chunk["stripe"].is_null());
    run(&cluster, "echo more | tee -a model mnt/early >>mnt/late");
    ["early", "late"].into_iter().for_each(|name| assert_same(&cluster, name, "model"));
    wait_until_consistent(&cluster);
}
