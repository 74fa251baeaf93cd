//! The `dfs` command: cluster discovery, values with units, and unusual names.

use dfs_tests::cluster::refusal;
use dfs_tests::sandbox::Sandbox;

/// Sets `$odd` to a name with a colon, a newline, two kinds of escape sequence and invalid UTF-8.
const ODD: &str = r"odd=$'a:b\n\e[2J\xc2\x9b\xff'";
const ODD_SHOWN: &str = r"a:b\n\u{1b}[2J\u{9b}\xff";

/// Enters namespaces that have none of the machine's dfs mounts.
fn sandbox() -> Sandbox {
    let sandbox = Sandbox::enter("127.0.0.1 localhost\n127.0.0.2 boss");
    sandbox.sh(
        "umount --all --lazy --no-canonicalize --types fuseblk.dfs,fuse.dfs || true; ! grep -a 'fuse[blk]*.dfs' /proc/mounts",
    );
    sandbox
}

fn mounted() -> Sandbox {
    let mut sandbox = sandbox();
    sandbox.master(1, "");
    sandbox.server("cs1", "--master boss --listen localhost");
    sandbox.mount("mnt", "--master boss");
    sandbox
}

fn assert_fails(sandbox: &Sandbox, command: &str, reason: &str) {
    let message = refusal(&sandbox.try_sh(command));
    assert!(message.contains(reason), "{command}: {message}");
}

#[test]
fn local_daemons_lead_to_the_cluster() {
    let mut sandbox = sandbox();
    assert_fails(&sandbox, "dfs status", "no cluster found");
    sandbox.master(1, "");
    sandbox.sh("dfs status; dfs --master boss/ status; dfs --master boss:9400:/sub/ status");
    sandbox.sh("unshare --pid --fork --mount-proc dfs status");
    assert_fails(&sandbox, "unshare --net dfs status", "no cluster found");
    sandbox.sh(r#"echo 'listen = "boss:9500"' > master.toml"#);
    for options in ["--config master.toml", "--listen 0.0.0.0:0", "--listen=boss:9600"] {
        sandbox.stop("master");
        sandbox.master(1, options);
        sandbox.sh("cd /; dfs status; dfs server list");
    }
    sandbox.sh("chmod 755 .; cp $(which dfs) .; setpriv --reuid 65534 ./dfs status");
    sandbox.server("cs1", "--master boss:9600 --listen localhost");
    sandbox.stop("master");
    assert_fails(&sandbox, "dfs status", "127.0.0.2:9600");
}

#[test]
fn mounts_lead_to_the_cluster_unless_they_disagree() {
    let mut sandbox = mounted();
    sandbox.mount("second", "--master localhost");
    sandbox.sh("dfs status");
    let script = "trap 'dfs dev down --dir other' EXIT; dfs dev up --open --dir other --mount third";
    assert_fails(&sandbox, &format!("{script}; dfs goal show mnt/../third/; dfs status"), "several masters");
    assert_fails(
        &sandbox,
        &format!("{script}; ln -s ../third mnt/link; dfs goal set mnt/link/ 1"),
        "another mount",
    );
    sandbox.mount("named", "--master boss -o fsname=data");
    sandbox.sh("dfs status; dfs goal show named");
}

#[test]
fn flags_take_units_and_bare_numbers() {
    let sandbox = mounted();
    let settings = "--raise-after 2.5s --lower-after 1h30m --cooldown 45 --surplus 2.5% --max-threshold AUTO \
        --replication-budget 10Gbit";
    let values = sandbox.sh(&format!(
        "dfs --json policy set {settings} |
         jq -c '[(.set | .raise_after_ms, .lower_after_ms, .cooldown_ms, .surplus_permille), .budget_bytes_per_s]'"
    ));
    assert_eq!(values.trim(), "[2500,5400000,45000,25,1250000000]");
    sandbox.sh("dfs policy set --replication-budget 200 | grep '200 B/s'");
    sandbox
        .sh("dfs top -n 2 --delay 1.5s; dfs ops --min 2s; dfs backup saved/; dfs restore saved/ --to new/");
    for command in [
        "policy set --cooldown 5M",
        "policy set --surplus 0.2",
        "policy set --replication-budget 10G",
        "top --delay 0",
        "ops --min soon",
        "support-bundle --since soon",
        "dev up --dir unused --chunk-size 64MB",
        "rebuild-namespace --disk unused --chunk-size 4G",
    ] {
        assert_fails(&sandbox, &format!("dfs {command}"), "such as");
    }
    sandbox.wait_for("echo data > mnt/file; dfs policy replay master/load/");
    sandbox.sh(&format!("dfs policy replay master/load/ {settings}"));
}

#[test]
fn any_file_name_is_accepted_and_escaped() {
    let sandbox = mounted();
    sandbox.sh(&format!(r#"{ODD}; echo data | tee "mnt/$odd" mnt/at mnt/at:30; sync mnt/*"#));
    for command in ["file info", "goal show", "heat file", "chunk explain"] {
        let [text, json] =
            ["", "--json"].map(|flag| sandbox.sh(&format!(r#"{ODD}; dfs {flag} {command} "mnt/$odd""#)));
        assert!(text.contains(ODD_SHOWN), "{command}: {text:?}");
        assert!(json.contains(r"a:b\n\u001b[2J\u009b"), "{command}: {json:?}");
        assert_fails(&sandbox, &format!(r#"{ODD}; dfs {command} "mnt/no$odd""#), ODD_SHOWN);
    }
    sandbox.sh(&format!(
        r#"{ODD}; dfs chunk explain "mnt/$odd:0"; dfs backup "$odd"; dfs restore "$odd" --to "new$odd""#
    ));
    sandbox.sh("ln -s mnt/at:30 link");
    for arg in ["mnt/at:30", "mnt/at:30:0", "mnt/at:30 --index 0", "link"] {
        assert!(sandbox.sh(&format!("dfs chunk explain {arg}")).contains("/at:30, chunk 0"), "{arg}");
    }
    assert_fails(&sandbox, "dfs chunk explain mnt/at:9", "has no chunk 9");
    assert_fails(&sandbox, "dfs --master boss goal set hosts 1", "not on a dfs mount");
}

#[test]
fn dev_cluster_runs_under_any_path_and_links_to_the_status_page() {
    let output = sandbox().sh(&format!(
        r#"{ODD}; trap 'dfs dev down --dir "$odd"' EXIT
        dfs dev up --open --dir "$odd/" --mount "mnt$odd/" --chunk-size 1M | tee up
        curl -fsS --noproxy '*' -o page "$(sed -n 's/^status *//p' up)"; grep -qi '<html' page
        dfs dev kill --dir "$odd" mount; dfs dev start --dir "$odd" mount
        echo data > "mnt$odd/file"; dfs file info "mnt$odd/file"
        dfs status; dfs session list; dfs server list; dfs ops; dfs events; dfs doctor --etc none || true
        until dfs --json status | jq -e '.copies | length == 3 and all(.behind == 0)'; do sleep 1; done
        dfs dev down --dir "$odd"
        dfs recover --from-servers --disk="$odd"/cs{{1,2,3}}/disk/ --to "new$odd"
        dfs fsck --master-dir "new$odd"
        dfs rebuild-namespace --disk="$odd"/cs{{1,2,3}}/disk/ --to "rebuilt$odd"
        cat "$odd"/log/*"#
    ));
    let unescaped: Vec<&str> = output.lines().filter(|line| line.contains(char::is_control)).collect();
    assert!(unescaped.is_empty() && output.contains(ODD_SHOWN), "{unescaped:?}");
}
