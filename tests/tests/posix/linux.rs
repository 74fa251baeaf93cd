//! Linux-specific behavior of a mount with default settings. Where possible, the oracle is the local filesystem.

#![allow(clippy::disallowed_methods, reason = "tests write to a mount as applications do")]
#![allow(clippy::unwrap_used, reason = "a test that cannot continue has failed")]

mod files;
mod flags;
mod old_kernels;
mod permissions;
mod signals;

use std::fs;

use dfs_tests::cluster::{Cluster, sh};

/// `try COMMAND` prints the outcome. `user UID CAPABILITIES COMMAND` runs a command with exactly those capabilities.
const TOOLS: &str = r#"
umask 022; export LC_ALL=C PATH=/usr/sbin:/usr/bin:/sbin:/bin
try() { if out=$("$@" 2>&1); then echo "$*: ok $out"; else echo "$*: failed: ${out##*: }"; fi; }
user() {
    local caps=-all${2:+,$2}
    setpriv --reuid $1 --regid $1 --clear-groups --bounding-set $caps --inh-caps $caps --ambient-caps $caps "${@:3}"
}
"#;

/// Runs a script locally and on a mount, and returns the output, which must be equal. `other COMMAND` runs a command
/// in the same directory through a second mount.
fn same_as_local(cluster: &Cluster, script: &str) -> String {
    let second = cluster.mount_again();
    let dirs = [(cluster.local("t"), cluster.local("t")), (cluster.path("t"), second.0.join("t"))];
    let [expected, found] = dirs.map(|(dir, other)| {
        fs::create_dir(&dir).unwrap();
        sh(&dir, &format!("{TOOLS}\nchmod 755 .\nother() (cd {other:?} && \"$@\")\n{script}"))
    });
    let differences: Vec<_> = expected.lines().zip(found.lines()).filter(|(a, b)| a != b).collect();
    assert!(differences.is_empty(), "(local, dfs): {differences:#?}");
    assert_eq!(found, expected);
    found
}

/// Returns a shell command that runs a Python program.
fn python(program: &str) -> String {
    format!("/usr/bin/python3 - <<'END'\n{program}\nEND\n")
}
