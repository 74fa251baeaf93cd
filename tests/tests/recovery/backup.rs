//! Backup of a running master's state, and its restore after the loss of the master's directory, with real processes.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs;
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::Path;

use dfs_tests::cluster::{Cluster, refusal, sh};
use serde_json::Value;

use crate::corrupt_files;

fn write(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) {
    fs::File::create(path).unwrap().write_all(bytes.as_ref()).unwrap();
}

fn up() -> Cluster {
    let options = ["--snapshot-records", "40", "--close-after", "1"];
    Cluster::up(&[&["--chunk-size", "65536", "--", "master"], &options[..]].concat())
}

fn populate(cluster: &Cluster, round: u32) {
    let dir = cluster.path(&format!("r{round}"));
    fs::create_dir(&dir).unwrap();
    for n in 0..20 {
        write(dir.join(format!("f{n}")), vec![u8::try_from(n).unwrap(); 1000 * n]);
    }
    symlink("f1", dir.join("link")).unwrap();
    fs::create_dir(dir.join("empty")).unwrap();
    sh(&dir, "chmod 4751 f2; ln f3 f3-too; mv f4 empty/; sync -f .");
}

/// Returns all names, modes, links and content checksums as one text.
fn tree(cluster: &Cluster) -> String {
    let names = "find . -printf '%p %m %n %s %l\\n' | sort";
    sh(&cluster.mount(), &format!("{names}; find . -type f -print0 | sort -z | xargs -0 cksum"))
}

#[test]
fn lost_master_directory_is_restored_from_a_backup() {
    let cluster = up();
    for round in 0..3 {
        populate(&cluster, round);
    }
    let before = tree(&cluster);
    // No record may follow the backup, or the restored master would be on hold.
    cluster.dev("stop", &["mount"]);
    cluster.wait_until_idle();
    cluster.wait_for("a checkpoint", |status| status["snapshot_index"].as_u64().unwrap() > 0);
    let dir = cluster.local("backup");
    let to = dir.display().to_string();
    let last_index = || cluster.json(&["status"])["last_index"].as_u64().unwrap();
    let (earliest, backup) = (last_index(), cluster.json(&["backup", &to]));
    assert!((earliest..=last_index()).contains(&backup["index"].as_u64().unwrap()), "{earliest} {backup}");
    assert!(refusal(&cluster.try_dfs(&["backup", &to])).contains("not empty"));

    cluster.dev("kill", &["master"]);
    fs::remove_dir_all(cluster.master_dir()).unwrap();
    let inspection = cluster.json(&["restore", &to]);
    assert_eq!(inspection["best"], to.as_str(), "{inspection}");
    assert!(!cluster.master_dir().exists(), "an inspection writes nothing");
    let master = cluster.master_dir().display().to_string();
    let output = cluster.dfs(&["restore", &to, "--to", &master]);
    assert!(output.contains("metadata restored to"), "{output}");
    assert!(refusal(&cluster.try_dfs(&["restore", &to, "--to", &master])).contains("not empty"));
    for member in ["master", "mount"] {
        cluster.dev("start", &[member]);
    }
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    assert_eq!(tree(&cluster), before);
    assert!(cluster.dfs(&["fsck"]).contains("clean"));
}

#[test]
fn backup_of_a_busy_master_is_consistent() {
    let cluster = up();
    populate(&cluster, 0);
    let (at, mount) = (cluster.local("backups"), cluster.mount());
    fs::create_dir(&at).unwrap();
    let over = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        // The master writes a checkpoint every 40 records, so it deletes files while they are being copied.
        scope.spawn(|| {
            let mut n = 0;
            while !over.load(std::sync::atomic::Ordering::Relaxed) {
                write(mount.join("busy"), [1]);
                fs::rename(mount.join("busy"), mount.join(format!("busy{}", n % 50))).unwrap();
                n += 1;
            }
        });
        let backups: Vec<Value> = (0..8)
            .map(|n| cluster.json(&["backup", &at.join(n.to_string()).display().to_string()]))
            .collect();
        over.store(true, std::sync::atomic::Ordering::Relaxed);
        let indexes: Vec<u64> = backups.iter().map(|backup| backup["index"].as_u64().unwrap()).collect();
        assert!(indexes.is_sorted() && indexes[0] < indexes[7], "{indexes:?}");
    });
    for n in 0..8 {
        let from = at.join(n.to_string()).display().to_string();
        let to = cluster.local(&format!("made{n}")).display().to_string();
        let _ = cluster.dfs(&["restore", &from, "--to", &to]);
        // This loads the state as a master's start does, and checks its consistency.
        let _ = cluster.dfs(&["fsck", "--master-dir", &to]);
    }
}

#[test]
fn backup_with_corrupt_checkpoints_is_restored_from_its_log() {
    let cluster = up();
    populate(&cluster, 0);
    cluster.wait_for("a checkpoint", |status| status["snapshot_index"].as_u64().unwrap() > 0);
    let dir = cluster.local("backup");
    let (from, to) = (dir.display().to_string(), cluster.local("new").display().to_string());
    let index = cluster.json(&["backup", &from])["index"].clone();
    let intact = cluster.json(&["restore", &from]);
    assert_ne!(intact["copies"][0]["usable"]["snapshot"].as_u64().unwrap(), 0, "{intact}");

    corrupt_files(&dir, &["snapshot"]);
    let restored = cluster.json(&["restore", &from, "--to", &to]);
    let used = &restored["copies"][0]["usable"];
    assert_eq!((&used["index"], &used["snapshot"]), (&index, &0.into()), "{restored}");
    let _ = cluster.dfs(&["fsck", "--master-dir", &to]);
}

#[test]
fn corrupt_or_incomplete_backup_is_refused() {
    let cluster = up();
    populate(&cluster, 0);
    let dir = cluster.local("backup");
    let to = dir.display().to_string();
    let _ = cluster.dfs(&["backup", &to]);
    fs::rename(dir.join("backup.json"), dir.join("away")).unwrap();
    assert!(refusal(&cluster.try_dfs(&["restore", &to])).contains("is not a complete backup"));
    fs::rename(dir.join("away"), dir.join("backup.json")).unwrap();
    let _ = cluster.dfs(&["restore", &to]);
    corrupt_files(&dir, &["log", "snapshot"]);
    let master = cluster.local("new").display().to_string();
    let refused = cluster.try_dfs(&["restore", &to, "--to", &master]);
    let output = String::from_utf8_lossy(&refused.stdout);
    assert!(!refused.status.success() && output.contains("unusable: "), "{refused:?}");
    assert!(!Path::new(&master).exists(), "nothing was to be written");
    // With the master down, the command prints one line and leaves no directory that looks like a backup.
    cluster.dev("kill", &["master"]);
    let other = cluster.local("other").display().to_string();
    assert!(refusal(&cluster.try_dfs(&["backup", &other])).contains("cannot connect to the master"));
    assert!(!Path::new(&other).join("backup.json").exists());
    cluster.dev("start", &["master"]);
}
