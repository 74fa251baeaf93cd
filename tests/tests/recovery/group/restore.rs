//! The loss of all masters, and restores from a backup or from the log mirrors.

use std::fs;

use dfs_tests::real::clock;
use rustix::process::Signal;

use super::*;

/// Kills all masters and deletes their directories.
fn lose_all_masters(cluster: &Cluster) {
    for master in MASTERS {
        cluster.dev("kill", &[master]);
        fs::remove_dir_all(cluster.dir_of(master)).unwrap();
    }
}

#[test]
fn backup_of_a_group_restores_to_a_single_master() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "before");
    let before = tree(&cluster);
    // The copied log is not node 1's, and the command is given only a follower.
    let first = cluster.dev("kill", &["leader"]).trim().to_owned();
    cluster.wait_for_successor(&first);
    cluster.dev("start", &[&first]);
    cluster.wait_for_masters();
    let backup = cluster.local("backup");
    stdout(cluster.try_dfs_at(&cluster.addr_of(&cluster.followers()[0]), &["backup", utf8(&backup)]));
    sh(&cluster.mount(), "mkdir after");
    cluster.dev("stop", &["mount"]);
    lose_all_masters(&cluster);

    // An interrupted restore is repeated into the same directory.
    let dir = cluster.dir_of("master1");
    sh(&backup, &format!("mkdir {0}; cp -r log snapshot {0}; touch {0}/restore-incomplete", dir.display()));
    let printed = cluster.dfs(&["restore", utf8(&backup), "--to", utf8(&dir)]);
    assert!(printed.contains("starts on hold") && printed.contains("dfs-master join"), "{printed}");
    assert!(!dir.join("restore-incomplete").exists());
    cluster.dev("start", &["master1"]);
    end_hold(&cluster);
    cluster.dev("start", &["mount"]);
    assert_eq!(tree(&cluster), before);
    let _joined = grow(&cluster);
    populate(&cluster, "grown");
    assert_clean(&cluster);
}

#[test]
fn backup_starts_again_when_the_leader_fails() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "before");
    let (leader, backup) = (cluster.leader(), cluster.local("backup"));
    let masters = cluster.dev("addr", &[]);
    let args = ["backup", "--from", masters.trim(), "--to", utf8(&backup)];
    // A sparse checkpoint takes 16 s at the leader's rate limit, so the copy is in progress when the leader dies.
    let checkpoints = cluster.dir_of(&leader).join("snapshot");
    sh(&checkpoints, "truncate -s 1G 0000000000000000.snap");
    std::thread::scope(|scope| {
        let command = scope.spawn(|| dfs_master(&args));
        let begun = || Ok(backup.join("snapshot/0000000000000000.snap").exists().then_some(()));
        clock::poll(std::time::Duration::from_secs(60), begun).unwrap().unwrap();
        cluster.send_signal(&leader, Signal::KILL);
        assert!(stdout(command.join().unwrap()).contains("backup verified"));
    });
    assert!(cluster.dfs(&["restore", utf8(&backup)]).contains("selected"));
}

#[test]
fn every_members_directory_can_be_checked() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "before");
    let inodes: u64 =
        sh(&cluster.mount(), "find . -printf '%i\\n' | sort -u | wc -l").trim().parse().unwrap();
    cluster.dev("stop", &["mount"]);
    // The client's unused inodes are freed after its session has ended.
    cluster.wait_for("only the files' inodes", |status| status["inodes"] == inodes);
    cluster.wait_for_group("all records on all masters", |group| {
        group.masters.iter().all(|master| master.behind == Some(0))
    });
    each(&cluster, "kill", &MASTERS);
    for master in MASTERS {
        let report = stdout(dfs_master(&["check", "--json", "--data", utf8(&cluster.dir_of(master))]));
        assert_eq!(serde_json::from_str::<Value>(&report).unwrap()["looked"]["inodes"], inodes, "{master}");
    }
}

#[test]
fn all_masters_are_recovered_from_the_newest_mirror() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "first");
    wait_for_mirrors(&cluster);
    // This server's mirror ends in the first leader's term.
    cluster.dev("stop", &["cs3"]);
    let first = cluster.dev("kill", &["leader"]).trim().to_owned();
    cluster.wait_for_successor(&first);
    cluster.dev("start", &[&first]);
    sh(&cluster.mount(), "mkdir second; ln -s ../first second/link");
    let before = tree(&cluster);
    let last = cluster.json(&["status"])["last_index"].as_u64();
    cluster.wait_for("two current mirrors", |status| {
        status["copies"].as_array().unwrap().iter().filter(|copy| copy["index"].as_u64() >= last).count() == 2
    });
    let running = ["cs1", "cs2"].map(|server| cluster.addr_of(server));
    lose_all_masters(&cluster);

    let (dir, stopped) = (cluster.dir_of("master2"), cluster.dir_of("cs3").join("disk"));
    let args = ["--disk", utf8(&stopped), "--to", utf8(&dir)];
    // Running servers refuse until their leases have expired.
    let restore = || {
        let output = cluster.query_servers(&["recover", "--from-servers"], &running, &args);
        Ok(Some(output).filter(|output| !String::from_utf8_lossy(&output.stderr).contains("has a master")))
    };
    let printed = stdout(clock::poll(std::time::Duration::from_secs(60), restore).unwrap().unwrap());
    let selected = printed.lines().find(|line| line.starts_with("selected")).unwrap();
    assert!(!selected.contains("cs3") && printed.contains("starts on hold"), "{printed}");
    cluster.dev("start", &["master2"]);
    std::thread::scope(|scope| {
        // The server may have to wait for the end of the hold.
        scope.spawn(|| cluster.dev("start", &["cs3"]));
        end_hold(&cluster);
    });
    assert_eq!(tree(&cluster), before);
    populate(&cluster, "third");
    wait_for_mirrors(&cluster);
    assert_clean(&cluster);
}
