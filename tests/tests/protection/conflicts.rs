//! Replicas that differ although their checksums are equal, in the production configuration. The oracle is a local directory, with
//! which the bytes on the servers' disks are compared.

use std::fs;
use std::path::PathBuf;

use dfs_tests::cluster::Cluster;
use dfs_tests::rot::packs::packed_on;
use dfs_tests::rot::{DATA_AT, change_keeping_crc, chunk_file, chunks_of, flip};

use crate::bad_replicas::run;
use crate::shell::Shell;

fn start(goal: u8, script: &str) -> Cluster {
    let cluster = Cluster::production(&["--", "master", "--close-after", "1"]);
    run(&cluster, &format!("install -d -o 5001 d $LOCAL/d; dfs goal set d {goal}; dfs quota set d --bytes 100M; setfacl -d -m g:5004:rx d
        {script}"));
    cluster.wait_for("finalized chunks", |status| status["chunks_open"] == 0);
    cluster
}

/// Returns the file and the offset of each member's data, for a file of one chunk.
fn replicas(cluster: &Cluster, name: &str) -> Vec<(PathBuf, u64)> {
    let held = chunks_of(cluster, &cluster.path(name)).remove(0);
    let locate = |server: &String| match chunk_file(cluster, server, held.chunk) {
        own if own.exists() => (own, DATA_AT),
        _ => packed_on(cluster, server)
            .remove(&held.chunk)
            .map(|packed| (packed.data_file, packed.data_at))
            .unwrap(),
    };
    held.holders.iter().map(locate).collect()
}

fn diverge(cluster: &Cluster, name: &str, member: usize, at: u64) {
    let (file, start) = &replicas(cluster, name)[member];
    change_keeping_crc(file, start + at).unwrap();
}

#[track_caller]
fn assert_replicas(cluster: &Cluster, name: &str, count: usize, local: &str) {
    let (expected, replicas) = (fs::read(cluster.local(local)).unwrap(), replicas(cluster, name));
    assert_eq!(replicas.len(), count);
    for (file, start) in replicas {
        let mut bytes = fs::read(&file).unwrap().split_off(usize::try_from(start).unwrap());
        // A pack stores no trailing zeros.
        let len = expected.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        bytes.truncate(len);
        assert!(bytes == expected[..len], "{name} differs in {}", file.display());
    }
}

#[test]
fn restarted_server_receives_writes_that_changed_no_checksum() {
    let cluster = start(3, "new large 2M; new small 8K");
    for (at, how, server) in [(10, "stop", "cs1"), (20, "kill", "cs2"), (5000, "stop", "cs3")] {
        cluster.dev(how, &[server]);
        for path in
            ["d/large", "d/small"].into_iter().flat_map(|name| [cluster.path(name), cluster.local(name)])
        {
            change_keeping_crc(&path, at).unwrap();
        }
        cluster.dev("start", &[server]);
        for name in ["d/large", "d/small"] {
            cluster.wait_for("the backfill", |_| cluster.holders(&cluster.path(name)).len() == 3);
            assert_replicas(&cluster, name, 3, name);
        }
    }
    assert_eq!(cluster.dfs(&["conflict", "list"]).trim(), "no conflicts");
}

#[test]
fn scrub_repairs_outvoted_blocks_of_files_snapshots_and_the_trash() {
    let cluster = start(
        3,
        "new old 1M; snapshot one; patch old 9; new large 2M; new small 8K; new removed 1M; new busy 1M; cp $LOCAL/d/large $LOCAL/loser",
    );
    let loser = cluster.holders(&cluster.path("d/large")).remove(0);
    for name in ["d/large", "d/small", "d/removed", "d/busy", "d/.snapshots/one/old"] {
        diverge(&cluster, name, 0, 4100);
    }
    change_keeping_crc(&cluster.local("loser"), 4100).unwrap();
    diverge(&cluster, "d/large", 1, 1_500_000);
    flip(&replicas(&cluster, "d/large")[2].0, DATA_AT + 70_000, 0).unwrap();
    run(
        &cluster,
        r#"as 5001 rm d/removed
        (at=9000; until [ -e $LOCAL/stop ]; do patch busy $((at += 8)); done) & writer=$!
        dfs --master "$(address)" scrub start --wait; touch $LOCAL/stop; wait $writer
        is '[0,5]' status '.comparison | [.unresolved, .resolved]'
        eventually says 'replicas of /d/large differ at offset 4096' dfs --master "$(address)" events
        dfs trash restore d/removed"#,
    );
    for name in ["d/large", "d/small", "d/removed", "d/busy"] {
        assert_replicas(&cluster, name, 3, name);
    }
    assert_replicas(&cluster, "d/.snapshots/one/old", 3, "one/old");
    run(
        &cluster,
        &format!(
            r#"agrees one; says '{loser} (rejected)' dfs conflict list d/large
        dfs conflict export d/large --from {loser} --to $LOCAL/export; cmp $LOCAL/export $LOCAL/loser
        for name in large small removed busy .snapshots/one/old; do dfs conflict release d/$name --yes; done
        eventually is '' find $LOCAL/cluster/cs? -name '*.blocks'"#
        ),
    );
}

#[test]
fn clients_drop_cached_data_that_is_outvoted() {
    let cluster = start(3, "new large 2M; new small 8K; snapshot one");
    let reader = cluster.mount_again();
    let reads_current = || {
        ["d/large", "d/small", "d/.snapshots/one/large", "d/.snapshots/one/small"].into_iter().all(|name| {
            let local = cluster.local(&name.replace(".snapshots/one/", ""));
            fs::read(reader.0.join(name)).unwrap() == fs::read(local).unwrap()
        })
    };
    for name in ["d/large", "d/small"] {
        // The listing gives the client a lease on the directory.
        assert_eq!(fs::read_dir(reader.0.join("d")).unwrap().count(), 2);
        assert!(reads_current());
        (0..2).for_each(|member| diverge(&cluster, name, member, 4100));
        change_keeping_crc(&cluster.local(name), 4100).unwrap();
        run(&cluster, r#"dfs --master "$(address)" scrub start --wait"#);
        cluster.wait_for("reads of the winning data", |_| reads_current());
    }
}

#[test]
fn export_does_not_mix_a_replaced_file_with_its_old_blocks() {
    let cluster = start(2, "new file 2M; new backup 1M");
    diverge(&cluster, "d/file", 0, 8200);
    run(
        &cluster,
        r#"dfs --master "$(address)" scrub start --wait; is 1 status .comparison.unresolved
        server=$(json '.[0].versions[0].name' conflict list d/file)
        both 'cp backup file; sync file'; agrees
        fails 'has no conflict' dfs conflict export d/file --from $server --to $LOCAL/export
        fails 'path on a mount' dfs conflict export /d/file --from $server --to $LOCAL/export
        [ ! -e $LOCAL/export ]"#,
    );
}

#[test]
fn tie_blocks_reads_and_encoding_until_the_operator_chooses() {
    let cluster = start(2, "new file 9M; cp $LOCAL/d/file $LOCAL/stale");
    let [stale, current] = cluster.holders(&cluster.path("d/file")).try_into().unwrap();
    diverge(&cluster, "d/file", 0, 8200);
    change_keeping_crc(&cluster.local("stale"), 8200).unwrap();
    let leader = cluster.leader();
    run(
        &cluster,
        &format!(
            r#"dfs goal set d --cold 2+1 --cold-after 0 --recursive
        eventually is 1 status .comparison.unresolved
        dev kill {leader}; dev stop {current}
        fails 'Input/output error' as 5001 dd if=d/file of=/dev/null bs=4K skip=2 count=1 iflag=direct
        fails 'is down' dfs conflict choose d/file --from {current}
        dev start {leader}; dev start {current}
        eventually fails 'differ' dfs damaged d/file; fails 'dfs conflict list' dfs --master "$(address)" fsck
        fails 'is a directory' dfs conflict list d; fails 'are unresolved' dfs --master "$(address)" doctor
        fails 'not resolved' dfs conflict release d/file --yes
        dfs conflict export d/file --from {stale} --to $LOCAL/first; cmp $LOCAL/first $LOCAL/stale
        dfs conflict export d/file --from {current} --to $LOCAL/second; cmp $LOCAL/second $LOCAL/d/file
        patch file 1M; snapshot one"#
        ),
    );
    Shell::for_users(&cluster).run(&format!("fails admin as 5001 dfs conflict choose d/file --from {stale}"));
    run(
        &cluster,
        &format!(
            "dfs conflict choose d/file --from {current}; agrees one
        eventually is true json '.chunks[0].stripe != null' file info d/file
        dd if=d/file bs=1M iflag=direct status=none | cmp - $LOCAL/d/file"
        ),
    );
}
