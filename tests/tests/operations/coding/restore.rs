//! The restore of a metadata backup that is older than the fragments and replicas.

use dfs_tests::cluster::Cluster;

use super::{
    assert_same, chunks, run, start, wait_for_chunks, wait_until, wait_until_coded, wait_until_consistent,
};

fn restore_backup(cluster: &Cluster) {
    for member in ["mount", "master1", "master2", "master3"] {
        cluster.dev("kill", &[member]);
    }
    run(
        cluster,
        "rm -r cluster/master[123]; dfs restore backup --to cluster/master1; dfs dev start --dir cluster master1",
    );
    // A server that has seen no record after the backup is admitted.
    cluster.wait_for("the hold", |status| {
        ["servers_waiting", "servers_up"].iter().filter_map(|key| status[key].as_u64()).sum::<u64>() == 4
    });
    let index = cluster.json(&["recover"])["last_index"].to_string();
    _ = cluster.dfs(&["recover", "--accept-metadata-loss", &index]);
}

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

    restore_backup(&cluster);
    cluster.wait_for("the damage", |status| {
        status["replicas_unknown"] == 16 && status["chunks_unavailable"] == 4
    });
    assert!(!cluster.try_dfs(&["recover", "--delete-unknown", "--yes"]).status.success());

    assert_eq!(
        cluster.json(&["recover", "--adopt-fragments"]),
        serde_json::json!({"adopted": 4, "damaged": 0, "newer_inodes": []})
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

#[test]
fn files_that_were_written_or_decoded_after_the_backup_are_whole() {
    let cluster = start("--servers 4 --chunk-size 1MiB", "--lease-ms 3s --session-lease-ms 5s");
    let names = ["appended", "recoded", "decoded"];
    let user = "setpriv --reuid 1 --regid 1 --clear-groups";
    run(
        &cluster,
        &format!(
            "chmod 755 .; chmod 777 mnt; setfacl -m d:u:2:rwx mnt; dfs quota set mnt --bytes 1G; head -c 1000000 /dev/urandom >model
            dfs goal set mnt --cold 2+1 --cold-after 0; for name in {}; do {user} cp model mnt/$name; done",
            names.join(" ")
        ),
    );
    wait_until_coded(&cluster, &names);
    let fragments =
        |name: &&str| chunks(&cluster, name)[0]["stripe"]["fragments"].as_array().unwrap().clone();
    let old: Vec<String> =
        names.iter().flat_map(fragments).map(|it| it["id"].as_str().unwrap().to_owned()).collect();
    run(
        &cluster,
        "dfs backup backup; dfs goal set mnt/appended --cold-after 1h --cold 2+1; echo more >>mnt/appended; sync mnt/appended
        cp model later; echo other | tee >(dd of=later conv=notrunc) | dd of=mnt/recoded conv=notrunc,fsync
        dfs goal set mnt/decoded --cold off",
    );
    wait_until("the deletion of the old fragments", || {
        Some(run(&cluster, "find cluster/cs*/disk/chunks -name '*.chunk'"))
            .filter(|files| old.iter().any(|id| files.contains(id)))
    });
    wait_until_coded(&cluster, &["recoded"]);

    restore_backup(&cluster);
    cluster.wait_for("the damage", |status| status["servers_up"] == 4 && status["chunks_unavailable"] == 3);
    cluster.dev("start", &["mount"]);
    wait_until("the list of the damage", || {
        Some(run(&cluster, "dfs damaged | grep -c ^/ || true")).filter(|it| it.trim() != "3")
    });
    for name in names {
        let refusal = run(&cluster, &format!("dfs discard-damaged --yes mnt/{name} 2>&1 && exit 1 || true"));
        assert!(refusal.contains("nothing was discarded"), "{refusal}");
    }
    assert!(!cluster.try_dfs(&["recover", "--delete-unknown", "--yes", "--force"]).status.success());

    let adopted = cluster.dfs(&["recover", "--adopt-fragments"]);
    assert!(
        adopted.contains("Recovered 3 chunks")
            && adopted.contains("/appended")
            && !adopted.contains("/decoded"),
        "{adopted}"
    );
    let assert_whole = || {
        names
            .iter()
            .zip(["model", "later", "model"])
            .for_each(|(name, local)| assert_same(&cluster, name, local))
    };
    assert_whole();
    cluster.wait_for("the recoveries", |status| status["chunks_unavailable"] == 0);
    _ = cluster.dfs(&["recover", "--delete-unknown", "--yes"]);
    run(
        &cluster,
        &format!("echo again | tee -a model later | {user} tee -a mnt/appended mnt/recoded mnt/decoded"),
    );
    wait_until_coded(&cluster, &names);
    wait_until_consistent(&cluster);
    assert_whole();
}

#[test]
fn replicas_that_an_intact_stripe_gained_after_the_backup_are_deleted() {
    let cluster = start("--servers 4 --chunk-size 1MiB", "--lease-ms 3s --session-lease-ms 5s");
    run(
        &cluster,
        "head -c 1M /dev/urandom >model; cp model mnt/f; dfs goal set mnt/f --cold 2+1 --cold-after 0",
    );
    let wait_for_files = |count| {
        wait_until("the deletion of the replicas", || {
            Some(run(&cluster, "find cluster/cs*/disk/chunks -name '*.chunk'"))
                .filter(|it| it.lines().count() != count)
        });
    };
    wait_until_coded(&cluster, &["f"]);
    wait_for_files(3);
    // The decoding builds replicas, and keeps the fragments for two more leases.
    run(&cluster, "dfs backup backup; dfs goal set mnt/f --cold off");
    wait_for_chunks(&cluster, &["f"], "replicas", |chunk| !super::replica_servers(chunk).is_empty());
    restore_backup(&cluster);
    cluster.wait_for("the servers", |status| status["servers_up"] == 4);
    wait_for_files(3);
    cluster.dev("start", &["mount"]);
    wait_until_consistent(&cluster);
    assert_same(&cluster, "f", "model");
}
