//! Values and paths on the command line and in the configuration file of `dfs-master`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs;
use std::process::Command;

use dfs_tests::cluster::{Cluster, binaries, refusal, sh};

#[test]
fn values_with_units_take_effect() {
    let cluster = Cluster::up(&["--", "master", "--session-lease-ms", "1m30s"]);
    assert_eq!(cluster.json(&["session", "list"])["lease_ms"], 90_000);
    let init = format!("{}/dfs-master init --data new/ --chunk-size 4M", binaries().display());
    sh(&cluster.local(""), &init);
    assert!(fs::read_to_string(cluster.local("new/cluster.json")).unwrap().contains("4194304"));
}

#[test]
fn print_config_validates_flags_and_keys() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("master.toml");
    for (key, good, bad, hint) in [
        ("lease-ms", "6s", "6", "such as 6s"),
        ("session-lease-ms", "30000", "2m", "such as 30s"),
        ("repair-delay", "1h30m", "5M", "ambiguous"),
        ("close-after", "500ms", "1us", "such as"),
        ("gc-delay", "0", "18446744073709551615", "too large"),
        ("snapshot-bytes", "64M", "64Mb", "ambiguous"),
        ("snapshot-records", "10", "9", "such as"),
        ("load-log-mib", "1.5G", "1K", "such as"),
        ("metadata-sync", "AUTO", "never", "interval"),
        ("listen", "localhost", "localhost:x", "HOST"),
    ] {
        let run = |value: &str| {
            dfs_disk::real::replace_file_at(&file, format!("{key} = '{value}'").as_bytes()).unwrap();
            [format!("--{key}={value}"), format!("--config={}", file.display())].map(|option| {
                let args = ["run", "--data=unused", "--print-config", &option];
                Command::new(binaries().join("dfs-master")).args(args).output().unwrap()
            })
        };
        for output in run(good) {
            assert!(output.status.success(), "{key}: {output:?}");
        }
        for message in run(bad).iter().map(refusal) {
            assert!(message.contains(key) && message.contains(hint), "{message}");
        }
    }
}

#[test]
fn backup_and_restore_accept_any_path_and_escape_it() {
    let cluster = Cluster::up(&[]);
    let script = format!(
        r#"PATH={}:$PATH; name=$'a:\xff\n\e[2J'
        dfs-master backup --from "$(dfs dev addr --dir cluster)" --to "$name" --json
        dfs-master restore --backup "$name" --data "$name.new"
        dfs-master check --data "$name.new"
        ! dfs-master init --data "$name.new" 2>&1"#,
        binaries().display()
    );
    let output = sh(&cluster.local(""), &script);
    assert!(output.contains(r"\n\u{1b}[2J.new") && !output.contains('\x1b'), "{output:?}");
}
