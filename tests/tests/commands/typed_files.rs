//! Passwords, settings and lists work as they were typed, however an editor has saved them.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::File;
use std::path::Path;
use std::process::{Command, Output};

use dfs_disk::real::replace_file_at;
use dfs_tests::cluster::{Cluster, binaries, refusal, sh};

/// Returns the text with Windows line ends and a byte order mark: in UTF-8, and in UTF-16 of both byte orders.
fn saved(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
    [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

/// Has a daemon check and print the options of a file.
fn print_config(program: &str, text: &[u8]) -> Output {
    let file = tempfile::NamedTempFile::new().unwrap();
    replace_file_at(file.path(), text).unwrap();
    let mut command = Command::new(binaries().join(program));
    command.args((program == "dfs-master").then_some("run")).env_remove("DFS_MASTER");
    command.args(["--print-config", "--config"]).arg(file.path()).output().unwrap()
}

/// Sets the password of the account `alice` from a file, and returns the warnings.
fn set_password(cluster: &Cluster, contents: &[u8]) -> String {
    let file = cluster.local("password");
    replace_file_at(&file, contents).unwrap();
    let mut command = cluster.command("dfs");
    command.args(["--master", &cluster.master_addrs(), "user", "passwd", "alice", "--password-stdin"]);
    let output = command.stdin(File::open(file).unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Returns the HTTP status of a login to the file browser.
fn log_in(cluster: &Cluster, password: &str) -> String {
    let env: serde_json::Value = serde_json::from_str(&cluster.dev("env", &["--json"])).unwrap();
    let url = env["DFS_WEB_URL"].as_str().unwrap();
    let body = serde_json::json!({ "name": "alice", "password": password });
    let curl = format!("curl -sS --noproxy '*' -o /dev/null -w '%{{http_code}}' -H 'Origin: {url}'");
    sh(Path::new("/"), &format!("{curl} -H 'Content-Type: application/json' -d '{body}' {url}/api/session"))
}

#[test]
fn password_from_a_file_works_as_typed() {
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1", "--gateway"]);
    _ = cluster.dfs(&["user", "create", "alice", "--uid", "1234"]);
    for index in 0..3 {
        // In UTF-16, one byte of the Chinese character is that of a line feed.
        let password = format!("correct-上-horse-{index}");
        assert_eq!(set_password(&cluster, &saved(&format!("{password}\nnotes\n"))[index]), "");
        assert_eq!(log_in(&cluster, &password), "200", "form {index}");
    }
    assert_eq!(log_in(&cluster, "correct-上-horse-0"), "403");

    set_password(&cluster, "cafe\u{301}-au-lait\n".as_bytes());
    for typed in ["caf\u{e9}-au-lait", "cafe\u{301}-au-lait"] {
        assert_eq!(log_in(&cluster, typed), "200", "{typed:?}");
    }
    assert!(set_password(&cluster, b"correct-horse \n").contains("ends with a space"));
    assert_eq!(log_in(&cluster, "correct-horse "), "200");
}

#[test]
fn settings_are_read_in_each_encoding() {
    for (program, text, expected) in [
        ("dfs-master", "data = '/srv/é'\n", "data = \"/srv/é\""),
        ("dfs-chunkserver", "master = 'm1'\ndisk = '/srv/é'\n", "\"/srv/é\""),
        ("dfs-gateway", "master = ['m1', 'm2']\n", "master = \"m1,m2\""),
    ] {
        for contents in saved(text) {
            let output = print_config(program, &contents);
            assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{program}: {output:?}");
        }
    }
    assert!(refusal(&print_config("dfs-master", b"data = '/srv/\xe9'")).contains("UTF-8"));
    let message = refusal(&print_config("dfs-master", b"data = '/srv'\nrenew-after = 30d\n"));
    assert!(message.contains("line 2") && message.contains("must be quoted"), "{message}");
}

#[test]
fn list_is_read_in_each_encoding_and_keeps_raw_names() {
    let cache = tempfile::tempdir_in(dfs_tests::cluster::scratch_dir()).unwrap();
    let option = format!("cachedir={}", cache.path().display());
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1", "-o", &option]);
    sh(&cluster.mount(), r"touch plain 上 $'raw\xff'");
    let warm = |contents: &[u8]| {
        let list = cluster.local("list");
        replace_file_at(&list, contents).unwrap();
        let mut command = cluster.command("dfs");
        command
            .args(["warm", "--json", "--from-list"])
            .arg(list)
            .current_dir(cluster.mount())
            .output()
            .unwrap()
    };
    let raw = [&b"raw\xff\nplain\n"[..], b"raw\xff\0plain\0", b"\xef\xbb\xbfraw\xff\nplain"];
    for contents in saved("plain\n上\n").iter().map(Vec::as_slice).chain(raw) {
        let output = warm(contents);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["files"], 2);
    }
    let output = warm("plain \n上\n".as_bytes());
    assert!(String::from_utf8_lossy(&output.stderr).contains("'plain ': No such file"), "{output:?}");
}

#[test]
fn gateway_refuses_an_empty_master_without_a_restart() {
    let output = print_config("dfs-gateway", b"master = ''");
    assert!(refusal(&output).contains("--master") && output.status.code() == Some(2), "{output:?}");
}

#[test]
fn audit_log_off_is_not_a_directory() {
    for (value, has_log) in [("off", false), ("./off", true)] {
        let option = format!("--audit-log={value}");
        let cluster = Cluster::up(&["--servers", "1", "--replicas", "1", "--", "master", &option]);
        assert_eq!(cluster.master_dir().join("off").exists(), has_log, "{value}");
    }
}

#[test]
fn duration_needs_a_unit_where_a_number_is_ambiguous() {
    let renewal =
        |value: &str| print_config("dfs-master", format!("data = '/srv'\nrenew-after = {value}").as_bytes());
    for value in ["30", "'30'", "3599"] {
        assert!(refusal(&renewal(value)).contains("it can mean days or seconds"), "{value}");
    }
    for value in ["'30s'", "'30d'", "3600", "2592000"] {
        assert!(renewal(value).status.success(), "{value}");
    }
    for line in ["page --bearer --for 365", "mirror status /none --max-age 26", "warm --wait 2 /none"] {
        let mut command = Command::new(binaries().join("dfs"));
        let output = command.args(["--master", "unix:/none"]).args(line.split(' ')).output().unwrap();
        assert!(refusal(&output).contains("missing a unit"), "{line}: {output:?}");
    }
}

#[test]
fn disk_type_is_read_in_any_case() {
    let output = print_config("dfs-chunkserver", b"master = 'm1'\ndisk = '/srv'\ndisk-type = 'FLASH'");
    assert!(
        String::from_utf8_lossy(&output.stdout).to_lowercase().contains("disk-type = \"flash\""),
        "{output:?}"
    );
}
