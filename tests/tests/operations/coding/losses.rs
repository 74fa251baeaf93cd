//! Lost and corrupt fragments.

use dfs_tests::cluster::Cluster;
use dfs_tests::rot::{self, DATA_AT};
use serde_json::Value;

use super::{
    assert_same, chunks, fragment_servers, list, replace_disk, run, start, wait_until, wait_until_coded,
    wait_until_consistent,
};

/// Starts five servers with a file of `mib` chunks of 1 MiB in 3+2, whose data fragments differ in length.
fn cluster_with_file(mib: u8) -> Cluster {
    let cluster = start("--servers 5 --replicas 3 --chunk-size 1MiB", "--lease-ms 3s");
    run(
        &cluster,
        &format!(
            "dfs goal set mnt --cold 3+2 --cold-after 0; head -c {mib}M /dev/urandom >model; cp model mnt/f"
        ),
    );
    wait_until_coded(&cluster, &["f"]);
    cluster
}

fn fragment_file(cluster: &Cluster, chunk: &Value, number: usize) -> std::path::PathBuf {
    let id = list(&chunk["stripe"]["fragments"])[number]["id"].as_str().unwrap();
    rot::chunk_file(cluster, &fragment_servers(chunk)[number], u64::from_str_radix(id, 16).unwrap())
}

#[test]
fn reads_survive_every_loss_of_m_servers_and_never_return_zeros_after_more() {
    let cluster = cluster_with_file(4);
    let holders = fragment_servers(&chunks(&cluster, "f")[0]);
    for (at, first) in holders.iter().enumerate() {
        cluster.dev("kill", &[first]);
        assert_same(&cluster, "f", "model");
        for second in &holders[at + 1..] {
            cluster.dev("kill", &[second]);
            assert_same(&cluster, "f", "model");
            cluster.dev("start", &[second]);
        }
        cluster.dev("start", &[first]);
    }
    wait_until_coded(&cluster, &["f"]);

    let soft = cluster.mount_again_with("soft,timeo=2s");
    holders[..3].iter().for_each(|server| _ = cluster.dev("kill", &[server]));
    let read = run(&cluster, &format!("! head -c 4096 {}/f 2>&1", soft.0.display()));
    assert!(read.starts_with("head: error reading"), "{read}");
    wait_until("a report of the damage", || cluster.try_dfs(&["damaged"]).status.success().then(String::new));
    // A hard mount waits.
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| assert_same(&cluster, "f", "model"));
        cluster.dev("start", &[&holders[1]]);
        reader.join().unwrap();
    });
}

#[test]
fn corrupt_fragments_are_replaced_and_a_lost_stripe_keeps_its_remaining_data() {
    let cluster = cluster_with_file(2);
    let before = chunks(&cluster, "f");
    // Three fragments of the first chunk, but at most two at any offset. Reads never touch the second chunk's parity.
    for (index, number, at) in [(0, 0, 5), (0, 3, 5), (0, 1, 200_000), (1, 4, 9_000)] {
        rot::flip(&fragment_file(&cluster, &before[index], number), DATA_AT + at, 1).unwrap();
    }
    assert_same(&cluster, "f", "model");
    rot::scrub(&cluster);
    let id = |chunks: &[Value], (index, number): (usize, usize)| {
        chunks[index]["stripe"]["fragments"][number]["id"].clone()
    };
    wait_until("new fragments", || {
        let now = chunks(&cluster, "f");
        [(0, 0), (0, 3), (0, 1), (1, 4)]
            .into_iter()
            .find(|at| id(&now, *at) == id(&before, *at))
            .map(|at| format!("{at:?}"))
    });
    wait_until_consistent(&cluster);

    run(&cluster, "truncate -s 1M model mnt/f");
    let holders = fragment_servers(&chunks(&cluster, "f")[0]);
    let lost = [&holders[1], &holders[3], &holders[4]];
    lost.iter().for_each(|server| _ = cluster.dev("kill", &[server]));
    lost.iter().for_each(|server| replace_disk(&cluster, server));
    // The second data fragment has the blocks from 86 to 171.
    wait_until("the damaged range", || {
        let report = String::from_utf8(cluster.try_dfs(&["damaged"]).stdout).unwrap();
        (!report.contains("bytes 352256-704511")).then_some(report)
    });
    // Calls wait for servers that are down, but not for those that were removed.
    for server in
        list(&cluster.json(&["server", "list"])["servers"]).iter().filter(|server| server["up"] == false)
    {
        _ = cluster.dfs(&["server", "remove", &server["addr"]["num"].to_string(), "--force"]);
    }
    for call in ["if=mnt/f of=/dev/null iflag=direct bs=1M", "if=model of=mnt/f conv=notrunc,fsync count=1"] {
        let error = run(&cluster, &format!("timeout -s KILL 60 dd {call} 2>&1 || true"));
        assert!(error.contains("Input/output error"), "{call}: {error}");
    }
    run(&cluster, "dfs discard-damaged --yes mnt/f; fallocate -z -o 352256 -l 352256 model");
    assert_same(&cluster, "f", "model");
}

#[test]
fn former_replica_restores_a_stripe_that_is_lost_soon_after_its_encoding() {
    let cluster = start("--servers 3 --chunk-size 1MiB", "--lease-ms 3s --gc-delay 1h");
    run(&cluster, "head -c 1M /dev/urandom >model; cp model mnt/f");
    let survivor = cluster.holders(&cluster.path("f")).remove(0);
    run(&cluster, "dfs goal set mnt/f --cold 2+1 --cold-after 0");
    wait_until_coded(&cluster, &["f"]);
    cluster.wait_for("the former replicas", |status| status["storage"]["former_replica_bytes"] == 2 << 20);
    let lost: Vec<&str> = ["cs1", "cs2", "cs3"].into_iter().filter(|server| *server != survivor).collect();
    lost.iter().for_each(|server| _ = cluster.dev("kill", &[server]));
    wait_until("a report of the damage", || cluster.try_dfs(&["damaged"]).status.success().then(String::new));
    // The only server that is left would have to overwrite the former replica.
    let output = run(
        &cluster,
        &format!(
            "dfs discard-damaged --yes mnt/f && exit 1; dfs discard-damaged --yes --from-stale {survivor} mnt/f"
        ),
    );
    let effect = output.lines().find(|line| line.contains("reverts to the stale replica"));
    assert!(effect.is_some_and(|line| line.contains("bytes 0-1048575")), "{output}");
    assert_same(&cluster, "f", "model");
}

#[test]
fn scrub_replaces_fragments_that_contradict_the_parity() {
    let cluster = cluster_with_file(2);
    let before = chunks(&cluster, "f");
    let changed = [(0, 0), (1, 4)];
    for (index, number) in changed {
        rot::change_keeping_crc(&fragment_file(&cluster, &before[index], number), DATA_AT + 9_000).unwrap();
    }
    rot::scrub(&cluster);
    wait_until("exactly these fragments are new", || {
        let now = chunks(&cluster, "f");
        let id = |chunks: &[Value], (index, number): (usize, usize)| {
            chunks[index]["stripe"]["fragments"][number]["id"].clone()
        };
        let all = (0..2).flat_map(|index| (0..5).map(move |number| (index, number)));
        let new: Vec<_> = all.filter(|at| id(&now, *at) != id(&before, *at)).collect();
        (new != changed).then(|| format!("{new:?}"))
    });
    wait_until_consistent(&cluster);
    assert_same(&cluster, "f", "model");
}

#[test]
fn scrub_reports_a_stripe_that_contradicts_its_only_parity() {
    let cluster = start("--servers 3 --replicas 2 --chunk-size 1MiB", "");
    run(
        &cluster,
        "dfs goal set mnt --cold 2+1 --cold-after 0; head -c 1000000 /dev/urandom >model; cp model mnt/f",
    );
    wait_until_coded(&cluster, &["f"]);
    run(&cluster, "dfs scrub start --wait");
    wait_until_consistent(&cluster);
    let before = chunks(&cluster, "f").remove(0);
    rot::change_keeping_crc(&fragment_file(&cluster, &before, 2), DATA_AT + 9_000).unwrap();
    let report = run(&cluster, "dfs scrub start --wait; ! dfs fsck");
    assert!(report.contains("its fragments do not match their parity"), "{report}");
    assert_eq!(fragment_file(&cluster, &chunks(&cluster, "f")[0], 0), fragment_file(&cluster, &before, 0));
    assert_same(&cluster, "f", "model");
}
