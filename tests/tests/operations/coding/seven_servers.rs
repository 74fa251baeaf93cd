//! The life of a 4+2 file with default chunks on seven servers.

use std::thread;

use dfs_tests::cluster::Cluster;

use super::{
    assert_same, chunks, fragment_servers, run, start, wait_for_chunks, wait_until, wait_until_coded,
    wait_until_consistent,
};

const FILE_BYTES: u64 = (128 << 20) + 9_000_001;
const SERVERS: [&str; 7] = ["cs1", "cs2", "cs3", "cs4", "cs5", "cs6", "cs7"];

/// Returns the allocated bytes of the servers' chunk files, including those in their trash.
fn disk_bytes(cluster: &Cluster) -> u64 {
    let sizes = run(cluster, "find cluster/cs*/disk -name '*.chunk*' -printf '%b\\n' 2>/dev/null || true");
    sizes.lines().map(|blocks| blocks.parse::<u64>().unwrap() * 512).sum()
}

fn survive_two_deaths_and_repair(cluster: &Cluster) {
    let holders = fragment_servers(&chunks(cluster, "cold/f")[0]);
    let dead = [holders[1].as_str(), holders[3].as_str()];
    thread::scope(|scope| {
        let reader = scope.spawn(|| (0..3).for_each(|_| assert_same(cluster, "cold/f", "model")));
        dead.iter().for_each(|server| _ = cluster.dev("kill", &[server]));
        reader.join().unwrap();
    });
    // Five hosts remain, so each stripe regains one of its two spare fragments.
    wait_for_chunks(cluster, &["cold/f"], "a repair", |chunk| {
        let fragments = super::list(&chunk["stripe"]["fragments"]);
        chunk["stripe"]["redundancy"] == 1
            && fragments.iter().filter(|it| it["holder"]["up"] == false).count() == 1
    });
    cluster.wait_for("the lowest redundancy", |status| status["storage"]["lowest_redundancy"] == 1);
    dead.iter().for_each(|server| super::replace_disk(cluster, server));
    wait_until_coded(cluster, &["cold/f"]);
    assert_same(cluster, "cold/f", "model");
}

fn drain_a_server(cluster: &Cluster) -> String {
    let drained = fragment_servers(&chunks(cluster, "cold/f")[1]).remove(4);
    _ = cluster.dfs(&["server", "drain", &drained]);
    wait_for_chunks(cluster, &["cold/f"], "the drain", |chunk| {
        assert_eq!(chunk["stripe"]["redundancy"], 2, "a drain must not lower the redundancy");
        !fragment_servers(chunk).contains(&drained)
    });
    drained
}

/// Rebuilds the namespace without one server that has fragments, and lets all machines join the new CA.
fn rebuild_namespace(cluster: &Cluster, lost: &str) {
    let servers: Vec<&str> = SERVERS.into_iter().filter(|server| *server != lost).collect();
    for member in ["mount", "master1", "master2", "master3"].into_iter().chain(SERVERS) {
        cluster.dev("kill", &[member]);
    }
    let disks: Vec<String> = servers.iter().map(|server| format!("--disk cluster/{server}/disk")).collect();
    run(
        cluster,
        &format!(
            "rm -r cluster/master[123]
             dfs rebuild-namespace --credential none --secure --accept-missing-replicas --to cluster/master1 {}
             mv cluster/master1/security/admin.credential cluster/admin.credential",
            disks.join(" ")
        ),
    );
    cluster.dev("start", &["master1"]);
    for (member, role) in
        servers.into_iter().map(|server| (server, "chunkserver")).chain([("mount", "client")])
    {
        let (token, credential) = (cluster.token(member, &["--role", role]), cluster.credential_of(member));
        run(
            cluster,
            &format!(
                "dfs join --force --token-file {} --credential {}",
                token.display(),
                credential.display()
            ),
        );
        cluster.dev("start", &[member]);
    }
}

#[test]
fn coded_file_survives_deaths_an_overwrite_a_drain_and_the_loss_of_all_masters() {
    let cluster = start("--servers 7 --replicas 3", "--lease-ms 6s --repair-delay 4s");
    run(
        &cluster,
        &format!(
            "mkdir mnt/cold; dfs goal set mnt/cold 3 --cold 4+2 --cold-after 0
             head -c {FILE_BYTES} /dev/urandom >model; cp model mnt/cold/f"
        ),
    );
    wait_until_coded(&cluster, &["cold/f"]);
    wait_until("the deletion of the replicas", || {
        let used = disk_bytes(&cluster);
        assert!(used >= FILE_BYTES * 3 / 2, "{used} bytes cannot hold the stripes");
        (used * 100 > FILE_BYTES * 155).then(|| format!("{used} bytes on disk"))
    });
    cluster.wait_for("the saved space", |status| {
        status["storage"]["saved_bytes"].as_u64() > Some(FILE_BYTES * 145 / 100)
    });
    let shown = run(&cluster, "dfs status; dfs chunk explain mnt/cold/f");
    for expected in ["4+2: 136 MiB in 3 chunks", "survives 2 further failures", "coded 4+2: its file is cold"]
    {
        assert!(shown.contains(expected), "{expected} in {shown}");
    }

    survive_two_deaths_and_repair(&cluster);
    run(
        &cluster,
        "for f in model mnt/cold/f; do printf changed | dd of=$f bs=1 seek=134217730 conv=notrunc,fsync status=none; done",
    );
    assert_same(&cluster, "cold/f", "model");
    wait_until_coded(&cluster, &["cold/f"]);
    let drained = drain_a_server(&cluster);
    wait_until_consistent(&cluster);

    rebuild_namespace(&cluster, SERVERS.into_iter().find(|server| *server != drained).unwrap());
    assert_same(&cluster, "cold/f", "model");
    wait_until_coded(&cluster, &["cold/f"]);
}
