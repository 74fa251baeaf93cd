//! Quotas, the trash and snapshots in an operator's procedures: backup, monitoring, damage and a rebuild.

use std::fs;
use std::process::Command;

use dfs_tests::admin::{get, parse};
use dfs_tests::cluster::Cluster;
use serde_json::Value;

use crate::shell::Shell;

const MIB: u64 = 1 << 20;

#[track_caller]
fn run(cluster: &Cluster, script: &str) -> String {
    Shell::new(cluster).run(script)
}

fn each(cluster: &Cluster, command: &str, members: &[&str]) {
    for member in members {
        cluster.dev(command, &[member]);
    }
}

/// Gives `dir` a full quota, a retention, a snapshot with 1 MiB of its own, and 2 MiB in the trash.
fn protect(cluster: &Cluster, dir: &str) {
    run(
        cluster,
        &format!(
            "mkdir {dir}; cd {dir}; dfs trash set . --keep 7d
            cp ../../one changed; dfs snapshot create . before
            echo new | dd of=changed conv=notrunc,fsync status=none
            cp ../../two deleted; sync deleted; rm deleted
            dfs quota set . --inodes 1"
        ),
    );
}

#[test]
fn backup_keeps_quotas_trash_and_snapshots() {
    let cluster = Cluster::up(&["--", "master", "--snapshot-records", "60", "--close-after", "1"]);
    run(&cluster, "head -c 1M /dev/urandom >../one; head -c 2M /dev/urandom >../two");
    protect(&cluster, "checkpoint");
    run(
        &cluster,
        "dfs quota set --user 7 --bytes 1G; mkdir filler; cd filler; for n in $(seq 120); do mkdir $n; sync .; done",
    );
    let filled = cluster.json(&["status"])["last_index"].as_u64().unwrap();
    cluster.wait_for("a checkpoint", |status| status["snapshot_index"].as_u64().unwrap() > filled - 120);
    protect(&cluster, "log");
    cluster.wait_until_idle();
    assert_reported(&cluster);
    let describe = "dfs --json quota show log; dfs --json quota show --user 7; dfs --json snapshot list . --recursive; dfs --json du . --depth 1";
    let before = run(&cluster, describe);

    let (backup, data) = (cluster.local("backup"), cluster.master_dir());
    cluster.dev("stop", &["mount"]);
    // No record may follow the backup, or the restored master would be on hold.
    cluster.wait_until_idle();
    _ = cluster.dfs(&["backup", backup.to_str().unwrap()]);
    cluster.dev("kill", &["master"]);
    fs::remove_dir_all(&data).unwrap();
    _ = cluster.dfs(&["restore", backup.to_str().unwrap(), "--to", data.to_str().unwrap()]);
    assert!(cluster.dfs(&["fsck", "--master-dir", data.to_str().unwrap()]).contains("clean"));
    each(&cluster, "start", &["master", "mount"]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());

    assert_eq!(run(&cluster, describe), before);
    let output = run(
        &cluster,
        "for dir in checkpoint log; do
            cmp $dir/.snapshots/before/changed ../one; head -n 1 $dir/changed
            touch $dir/more 2>&1 | sed 's/.*: //' || true
            dfs quota remove $dir >&2; dfs trash restore $dir/deleted >&2; cmp $dir/deleted ../two
        done",
    );
    assert_eq!(output, "new\nDisk quota exceeded\n".repeat(2));
    assert!(cluster.dfs(&["fsck"]).contains("clean"));
}

/// Checks the status, metrics and findings of a cluster with two directories from [`protect`] and a user quota.
fn assert_reported(cluster: &Cluster) {
    let status = cluster.dfs(&["status"]);
    for text in [
        "2 entries, 4.0 MiB; kept for 1 d 0 h at the root",
        "2, with 2.0 MiB that no live file uses",
        "3, of which 2 full; see `dfs quota list`",
    ] {
        assert!(status.contains(text), "{text}: {status}");
    }
    let metrics = parse(&get(cluster.dev("admin", &["master"]).trim(), "/metrics").unwrap().body).unwrap();
    for (name, value) in [
        ("quotas", 3),
        ("full_quotas", 2),
        ("trash_entries", 2),
        ("trash_bytes", 4 * MIB),
        ("trash_retention_seconds", 86_400),
        ("trash_purged_early_entries_total", 0),
        ("directory_snapshots", 2),
        ("directory_snapshot_bytes", 2 * MIB),
    ] {
        assert_eq!(metrics[&format!("dfs_master_{name}")].samples[0].value, value as f64, "{name}");
    }

    let (etc, disk) = (cluster.local("etc"), cluster.dir_of("cs1").join("disk"));
    fs::create_dir_all(etc.join("dfs")).unwrap();
    let config = format!("master = \"{}\"\ndisk = [{disk:?}]\n", cluster.addr_of("master"));
    fs::write(etc.join("dfs/chunkserver-a.toml"), config).unwrap();
    let output = cluster.try_dfs(&["--json", "doctor", "--etc", etc.to_str().unwrap()]);
    let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    let warns = |what: &str| findings.iter().any(|found| found["what"] == what && found["level"] == "advice");
    let mut reflink = Command::new("cp");
    reflink.args(["--reflink=always", "one", "reflinked"]).current_dir(cluster.local(""));
    let has_reflinks = reflink.output().unwrap().status.success();
    assert_eq!(warns(&format!("reflinks on {}", disk.display())), !has_reflinks, "{findings:?}");
    assert!(warns("quotas") && !warns("trash") && !warns("snapshots"), "{findings:?}");
}

/// Returns the files that `dfs damaged` lists, sorted.
fn damaged(cluster: &Cluster) -> Vec<String> {
    let files: Vec<Value> = serde_json::from_slice(&cluster.try_dfs(&["--json", "damaged"]).stdout).unwrap();
    let name = |file: &Value| match file["trash_path"].as_str() {
        Some(path) => format!("trash:{path}"),
        None => file["path"].as_str().unwrap().to_owned(),
    };
    let mut names: Vec<String> = files.iter().map(name).collect();
    names.sort();
    names
}

#[test]
fn damage_in_snapshots_and_the_trash_is_named_and_can_be_cleared() {
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    run(
        &cluster,
        "mkdir dir; dfs trash set dir --keep off
        echo data | tee dir/live dir/old dir/older purged >restored; sync dir/* purged restored
        dfs snapshot create dir first; rm dir/older; dfs snapshot create dir second; rm dir/old purged restored",
    );
    cluster.dev("stop", &["mount"]);
    cluster.dev("kill", &["cs1"]);
    fs::remove_dir_all(cluster.dir_of("cs1").join("disk")).unwrap();
    each(&cluster, "start", &["cs1", "mount"]);
    cluster.wait_for("five damaged files", |_| {
        damaged(&cluster).iter().filter(|name| !name.starts_with("inode")).count() == 5
    });
    let listed = damaged(&cluster);
    let old =
        listed.iter().find(|name| name.starts_with("/dir/.snapshots/") && name.ends_with("/old")).unwrap();
    for name in ["/dir/.snapshots/first/older", "/dir/live", "trash:/purged", "trash:/restored"] {
        assert!(listed.iter().any(|listed| listed == name), "{name}: {listed:?}");
    }
    let text = String::from_utf8(cluster.try_dfs(&["damaged"]).stdout).unwrap();
    for part in ["(in the trash, deleted from /purged)", "dfs trash purge", "dfs snapshot remove"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    // The lost server cannot be checked, but the master's own state is consistent.
    let report: Value = serde_json::from_slice(&cluster.try_dfs(&["--json", "fsck"]).stdout).unwrap();
    assert!(
        report["found"].as_array().unwrap().iter().all(|found| found["kind"] == "below-goal"),
        "{report}"
    );

    run(
        &cluster,
        &format!(
            "dfs trash restore restored
            for file in .{old} dir/live restored; do dfs discard-damaged --yes $file; done
            for file in dir/.snapshots/*/{{old,live}} dir/live restored; do head -c 5 /dev/zero | cmp - $file; done
            dfs snapshot delete dir first; dfs trash purge purged --yes"
        ),
    );
    cluster.wait_for("no damage", |_| damaged(&cluster).is_empty());
}

#[test]
fn rebuild_prefers_live_data_to_that_of_snapshots_and_the_trash() {
    let cluster = Cluster::up(&["--chunk-size", "65536", "--", "master", "--close-after", "1"]);
    // The same changes are made to a local directory, as the reference.
    let change = "echo new | dd of=overwritten bs=1 seek=70000 conv=notrunc status=none
        echo short >rewritten; truncate -s 70000 shortened; echo more >>appended
        echo replacement >temporary; mv temporary replaced
        seq 40000 >unsnapshotted; sync unsnapshotted; echo short >unsnapshotted; sync *";
    run(
        &cluster,
        &format!(
            "mkdir dir ../reference
            seq 40000 | tee {{dir,../reference}}/{{overwritten,rewritten,shortened,appended,replaced}} >dir/deleted
            dfs snapshot create dir first; dfs quota set dir --bytes 1G; rm dir/deleted
            (cd dir; {change}); (cd ../reference; {change})
            dfs snapshot create dir second"
        ),
    );
    cluster.wait_until_idle();
    let servers = ["cs1", "cs2", "cs3"];
    each(&cluster, "stop", &["mount", "cs1", "cs2", "cs3", "master"]);
    let data = cluster.master_dir();
    fs::remove_dir_all(&data).unwrap();
    let output =
        cluster.offline(&["rebuild-namespace", "--open"], &servers, &["--to", data.to_str().unwrap()]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("its default retention"), "{output:?}");
    each(&cluster, "start", &["master", "cs1", "cs2", "cs3", "mount"]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());

    run(
        &cluster,
        "for file in ../reference/*; do cmp $file dir/${file##*/}; done
        for revived in dir/deleted dir/replaced.dfs-*; do seq 40000 | cmp - $revived; done
        test ! -e dir/.snapshots; dfs snapshot create dir again",
    );
    let report = &cluster.json(&["status"])["protection"];
    assert_eq!(
        [&report["snapshots"], &report["quotas"], &report["trash_keep_s"]],
        [1, 0, 86_400],
        "{report}"
    );
}
