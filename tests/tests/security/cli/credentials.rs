//! Tokens and credentials on one cluster: files, lists, revocation, roles, and the message for each mistake.

use std::fs;
use std::path::Path;

use dfs_proto::security::{Fingerprint, Token, TokenSecret};
use dfs_tests::cluster::{Cluster, refusal, sh};
use dfs_tests::real::clock::eventually;
use serde_json::Value;

use super::{arg, assert_refused, mode, try_join};

const CLIENT: [&str; 2] = ["--role", "client"];

#[test]
fn tokens_and_credentials_are_managed() {
    let cluster = Cluster::secure(&["--servers", "1", "--replicas", "1"]);
    let expiring = cluster.token("expiring", &["--role", "client", "--for", "1s"]);
    for file in [cluster.admin_credential(), cluster.credential_of("cs1"), cluster.credential_of("mount")] {
        assert_eq!(mode(&file), 0o600, "{file:?}");
    }
    failed_join_keeps_the_token(&cluster);
    wrong_tokens_are_explained(&cluster);
    tokens_are_listed_and_revoked(&cluster);
    credentials_are_listed_and_revoked(&cluster);
    monitor_only_reads(&cluster);
    path_commands_stay_in_the_export(&cluster);
    data_path_is_shown(&cluster);

    eventually("the token expires", || {
        !tokens(&cluster).iter().any(|token| token["role"] == "client" && token["name"].is_null())
    });
    assert_refused(&try_join(&cluster, &expiring, &[]), &["expired", "dfs token create"]);
}

fn tokens(cluster: &Cluster) -> Vec<Value> {
    cluster.json(&["token", "list"])["tokens"].as_array().unwrap().clone()
}

fn named(cluster: &Cluster, name: &str, options: &[&str]) -> Vec<Value> {
    let list = cluster.json(&[&["credential", "list"], options].concat());
    list["credentials"].as_array().unwrap().iter().filter(|one| one["name"] == name).cloned().collect()
}

fn write(path: &Path, text: &str) {
    std::io::Write::write_all(&mut fs::File::create(path).unwrap(), text.as_bytes()).unwrap();
}

fn failed_join_keeps_the_token(cluster: &Cluster) {
    let (token, file) = (cluster.token("once", &CLIENT), cluster.local("once.credential"));
    assert_eq!(mode(&token), 0o600);
    assert_refused(
        &cluster.try_dfs(&["token", "create", "--role", "admin", "--output", arg(&token)]),
        &["exists"],
    );
    write(&file, "precious");
    assert_refused(&try_join(cluster, &token, &["--credential", arg(&file)]), &["not used", "--force"]);
    for unusable in [file.join("below"), cluster.local("cluster"), "/proc/credential".into()] {
        assert_refused(
            &try_join(cluster, &token, &["--force", "--credential", arg(&unusable)]),
            &["not used"],
        );
    }
    assert_refused(&try_join(cluster, &token, &["--data", "dir"]), &["for masters"]);
    assert_eq!(fs::read_to_string(&file).unwrap(), "precious");

    assert!(try_join(cluster, &token, &["--force", "--credential", arg(&file)]).status.success());
    assert_eq!(mode(&file), 0o600);
    assert_refused(&try_join(cluster, &token, &[]), &["used", "dfs token create"]);
    assert!(!cluster.local("state/client.credential").exists());
}

fn wrong_tokens_are_explained(cluster: &Cluster) {
    let file = cluster.token("wrong", &["--role", "monitor"]);
    let text = fs::read_to_string(&file).unwrap();
    let token = Token::decode(&text).unwrap();
    for (contents, expected) in [
        (text[..text.len() / 2].to_owned(), "incomplete"),
        ("hello".to_owned(), "not a join token"),
        (Token { secret: TokenSecret([7; 32]), ..token.clone() }.encode(), "dfs token create"),
        (Token { authority: Fingerprint([7; 32]), ..token }.encode(), "the token was not sent"),
    ] {
        write(&file, &contents);
        assert_refused(&try_join(cluster, &file, &[]), &[expected]);
    }
    assert_refused(&try_join(cluster, Path::new("/dev/zero"), &[]), &["larger than 64 KiB"]);
    for args in [&["join", text.trim()][..], &["join", "--token-file", text.trim()]] {
        let message = refusal(&cluster.try_dfs(args));
        assert!(message.contains("must not be an argument") && !message.contains("dfs1-"), "{message}");
    }
}

fn tokens_are_listed_and_revoked(cluster: &Cluster) {
    let token = cluster.token("fleet", &["--role", "client", "--uses", "3", "--name", "fleet", "--ro"]);
    for file in ["fleet1", "fleet2"] {
        assert!(try_join(cluster, &token, &["--credential", arg(&cluster.local(file))]).status.success());
    }
    let listed = tokens(cluster).into_iter().find(|token| token["name"] == "fleet").unwrap();
    assert_eq!((&listed["uses_left"], &listed["export"]["read_only"]), (&1.into(), &true.into()));
    let id = listed["id"].as_str().unwrap();
    assert!(cluster.dfs(&["token", "list"]).contains(id));
    _ = cluster.dfs(&["token", "revoke", id]);
    assert!(!cluster.dfs(&["token", "list"]).contains(id));
    assert_refused(&try_join(cluster, &token, &[]), &["revoked", "dfs token create"]);
    assert_refused(&cluster.try_dfs(&["credential", "revoke", "fleet"]), &["names 2 credentials"]);
}

fn credentials_are_listed_and_revoked(cluster: &Cluster) {
    let admin = cluster.join("leaver", &["--role", "admin"]);
    assert!(cluster.dfs_as(&admin, &["credential", "list"]).contains("leaver"));
    assert!(cluster.dfs(&["credential", "revoke", "leaver"]).contains("was revoked"));
    assert!(cluster.dfs(&["credential", "revoke", "leaver"]).contains("already revoked"));
    assert!(named(cluster, "leaver", &[]).is_empty());
    assert_eq!(named(cluster, "leaver", &["--all"])[0]["revoked"], true);
    for command in [&["status"][..], &["master", "list"]] {
        assert_refused(
            &cluster.try_dfs_as(&admin, command),
            &["was revoked", "dfs join --force", arg(&admin)],
        );
    }
    assert_refused(&cluster.try_dfs(&["credential", "revoke", "nobody"]), &["dfs credential list"]);

    write(&admin, &fs::read_to_string(&admin).unwrap()[..500]);
    assert_refused(&cluster.try_dfs_as(&admin, &["status"]), &["damaged", arg(&admin)]);
    assert_refused(&cluster.try_dfs_as("missing", &["status"]), &["does not exist", "dfs join"]);
    assert_refused(&cluster.try_dfs_as("none", &["status"]), &["requires a credential"]);
    let other = cluster.local("other");
    _ = cluster.dfs(&["cluster", "create", "--data", arg(&other)]);
    assert_refused(
        &cluster.try_dfs_as(other.join("security/admin.credential"), &["status"]),
        &["not from the CA"],
    );
}

fn monitor_only_reads(cluster: &Cluster) {
    let monitor = cluster.join("monitor", &["--role", "monitor"]);
    assert!(cluster.dfs_as(&monitor, &["status"]).contains("1 of 1 up"));
    let doctor = cluster.try_dfs_as(&monitor, &["doctor"]);
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("ok       port of cs1"), "{doctor:?}");
    assert_refused(
        &cluster.try_dfs_as(&monitor, &["token", "list"]),
        &["monitor credential", "--credential"],
    );
}

fn path_commands_stay_in_the_export(cluster: &Cluster) {
    sh(&cluster.mount(), "mkdir a; echo data > a/own; touch a/roots outside; chown 65534 a/own; sync a/own");
    let client = cluster.join("limited", &["--role", "client", "--path", "/a"]);
    assert!(cluster.dfs(&["credential", "list"]).contains("/a, squash root"));
    let limited = cluster.mount_again_with(&format!("credential={}", arg(&client)));
    let own = limited.0.join("own");
    for command in [
        &["file", "info", arg(&own)][..],
        &["goal", "set", arg(&own), "1"],
        &["goal", "show", arg(&limited.0)],
    ] {
        cluster.dfs_as(&client, command);
    }
    // Also for an admin, the root of a mount is its directory and not the cluster's root.
    assert_eq!(cluster.json(&["goal", "show", arg(&limited.0)])["path"], "/a");
    let refused = |path: &Path| cluster.try_dfs_as(&client, &["goal", "set", arg(path), "1"]);
    assert_refused(&refused(&limited.0.join("roots")), &["maps root"]);
    assert_refused(&refused(&cluster.path("outside")), &["outside the export"]);

    // Where the master's process is invisible, the mount supplies the address and the credential.
    let mut elsewhere = std::process::Command::new("unshare");
    elsewhere.args(["--pid", "--fork", "--mount-proc"]).arg(cluster.command("dfs").get_program());
    let output =
        elsewhere.args(["file", "info", arg(&own)]).env("DFS_STATE_DIR", cluster.local("state")).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
}

fn data_path_is_shown(cluster: &Cluster) {
    let loss = "can be read and altered on the network path";
    assert!(!cluster.dfs(&["status"]).contains(loss));
    assert!(cluster.dfs(&["secure", "data-path", "authenticate-only"]).contains(loss));
    assert!(cluster.dfs(&["status"]).contains(loss));
    assert_eq!(cluster.json(&["status"])["security"]["data_path"], "authenticate-only");
    _ = cluster.dfs(&["secure", "data-path", "encrypt"]);
    assert_eq!(cluster.json(&["secure", "data-path"])["data_path"], "encrypt");
}
