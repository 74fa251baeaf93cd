//! The documented procedures for failing disks, machines and mounts, and the findings of `dfs doctor`.
//! rebalance.rs adds a server.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use dfs_tests::cluster::{Cluster, binaries, refusal, sh};
use serde_json::Value;

fn up() -> Cluster {
    let shape = ["--disks", "2", "--chunk-size", "65536"];
    let cluster = Cluster::up(&[&shape[..], &["--", "master", "--close-after", "1"]].concat());
    for n in 0..20_u8 {
        let mut file = fs::File::create(cluster.path(&format!("f{n}"))).unwrap();
        file.write_all(&vec![n; 200_000]).unwrap();
    }
    sh(&cluster.mount(), "sync -f .");
    cluster
}

fn assert_intact(cluster: &Cluster) {
    for n in 0..20_u8 {
        let path = cluster.path(&format!("f{n}"));
        rustix::fs::fadvise(fs::File::open(&path).unwrap(), 0, None, rustix::fs::Advice::DontNeed).unwrap();
        assert!(fs::read(&path).unwrap() == vec![n; 200_000], "f{n}");
    }
    assert!(cluster.dfs(&["fsck"]).contains("clean"));
}

fn servers(cluster: &Cluster) -> Vec<Value> {
    cluster.json(&["server", "list"])["servers"].as_array().unwrap().clone()
}

/// Waits until a scan that started after this call finds every chunk finalized and at its goal.
fn wait_for_goal(cluster: &Cluster) {
    cluster.wait_for_scan();
    cluster.wait_for("every chunk at its goal", |status| {
        status["chunks_below_goal"] == 0 && status["chunks_recovering"] == 0 && status["chunks_open"] == 0
    });
}

fn disk(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.local("cluster").join(name)
}

fn empty(dir: &Path) {
    fs::remove_dir_all(dir).unwrap();
    fs::create_dir(dir).unwrap();
}

#[test]
fn replaced_disk_is_backfilled() {
    let cluster = up();
    let on = |server: &Value| -> Vec<u64> {
        let disks = server["disks"].as_array().unwrap();
        disks.iter().map(|disk| disk["replicas"].as_u64().unwrap()).collect()
    };
    cluster.wait_for("closed chunks", |status| status["chunks_open"] == 0);
    cluster.dev("stop", &["cs2"]);
    empty(&disk(&cluster, "cs2/disk2"));
    cluster.dev("start", &["cs2"]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3);
    wait_for_goal(&cluster);
    // The server keeps its identity, and has gained the new disk.
    let list = servers(&cluster);
    assert_eq!(list.len(), 3);
    let cs2 = list.iter().find(|server| server["name"] == "cs2").unwrap();
    assert_eq!(on(cs2).len(), 2, "{cs2}");
    assert_intact(&cluster);
}

#[test]
fn replaced_server_is_backfilled() {
    let cluster = up();
    cluster.wait_for("closed chunks", |status| status["chunks_open"] == 0);
    cluster.dev("kill", &["cs3"]);
    for name in ["cs3/disk", "cs3/disk2"] {
        empty(&disk(&cluster, name));
    }
    cluster.dev("start", &["cs3"]);
    cluster.wait_for("the replacement", |status| status["servers_up"] == 3 && status["servers_known"] == 3);
    wait_for_goal(&cluster);
    assert_eq!(servers(&cluster).iter().filter(|server| server["name"] == "cs3").count(), 1);
    assert!(refusal(&cluster.try_dfs(&["server", "drain", "s99"])).contains("no server \"s99\""));
    assert_eq!(cluster.json(&["status"])["copies"].as_array().unwrap().len(), 3);
    assert_intact(&cluster);
}

/// Returns the level and the text of the `dfs doctor` finding about `what`, or `None` if there is none.
fn doctor(cluster: &Cluster, etc: &Path, what: &str) -> Option<(String, String)> {
    let master = cluster.dev("addr", &[]);
    let mut run = Command::new(binaries().join("dfs"));
    run.args(["--json", "doctor", "--etc"]).arg(etc).env("DFS_MASTER", master.trim());
    let output = run.output().unwrap();
    let all: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    let wrong = all.iter().any(|finding| finding["level"] == "wrong");
    assert_eq!(output.status.code(), Some(i32::from(wrong)), "{output:?}");
    let text = |finding: &Value, key: &str| finding[key].as_str().unwrap().to_owned();
    let finding = all.iter().find(|finding| finding["what"] == what)?;
    assert_eq!(text(finding, "level") == "good", finding["todo"] == "", "{finding}");
    Some((text(finding, "level"), text(finding, "found")))
}

#[test]
fn doctor_reports_misconfiguration_and_dead_processes() {
    let cluster = up();
    let etc = cluster.local("etc");
    let drop_ins = etc.join("systemd/system/dfs-chunkserver@a.service.d");
    fs::create_dir_all(etc.join("dfs")).unwrap();
    fs::create_dir_all(&drop_ins).unwrap();
    let write =
        |path: PathBuf, text: &str| fs::File::create(path).unwrap().write_all(text.as_bytes()).unwrap();
    let file = etc.join("dfs/chunkserver-a.toml");
    let names = |what: &str| write(file.clone(), &format!("master = \"127.0.0.1:1\"\n{what}\n"));
    let disk = disk(&cluster, "cs1/disk").display().to_string();
    let (of_file, of_disk) = (file.display().to_string(), format!("disk {disk}"));
    let of_mount = format!("mount {}", cluster.mount().display());
    let finding = |what: &str| doctor(&cluster, &etc, what).unwrap_or_else(|| panic!("nothing of {what}"));
    let level = |what: &str| finding(what).0;

    names(&format!("disk = [\"{disk}\"]"));
    assert!(level(&of_file) == "good" && level("server cs1") == "good" && level(&of_mount) == "good");
    assert_eq!(finding(&of_disk), ("wrong".to_owned(), "is read-only for the systemd unit".to_owned()));
    write(drop_ins.join("disks.conf"), &format!("[Service]\nReadWritePaths={disk}\n"));
    // The disk is on the machine's own filesystem, which works.
    assert_eq!(finding(&of_disk), ("advice".to_owned(), "is not a mount point".to_owned()));
    write(etc.join("passwd"), "root:x:0:0::/:/bin/sh\ndfs-chunkserver:x:4711:4711::/:/bin/false\n");
    assert!(finding(&of_disk).1.contains("belongs to user 0, not 4711"));
    fs::remove_file(etc.join("passwd")).unwrap();
    names("disk = [\"/dev/shm\"]");
    assert_eq!(finding("disk /dev/shm"), ("wrong".to_owned(), "is on tmpfs".to_owned()));
    names("dsik = [\"/x\"]");
    assert!(level(&of_file) == "wrong" && finding(&of_file).1.contains("dsik"));

    // First a port that this process holds, then a chunk server's own port.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().to_string();
    names(&format!("disk = [\"{disk}\"]\nlisten = \"{port}\""));
    assert!(finding(&format!("port {port}")).1.contains(&format!("process {}", std::process::id())));
    let port = cluster.server_addrs()[0].clone();
    names(&format!("disk = [\"{disk}\"]\nlisten = \"{port}\""));
    assert_eq!(
        finding(&format!("port {port}")),
        ("good".to_owned(), "is in use by dfs-chunkserver".to_owned())
    );
    assert_eq!(level("port of cs1"), "good");
    // A server that has almost no descriptors left.
    let pid = fs::read_to_string(cluster.local("cluster/run/cs3.pid")).unwrap().trim().to_owned();
    let server = format!("dfs-chunkserver {pid}");
    assert_ne!(level(&server), "wrong");
    sh(&cluster.mount(), &format!("prlimit --pid {pid} --nofile=30:"));
    assert_eq!(level(&server), "wrong");

    cluster.dev("kill", &["cs2"]);
    cluster.dev("kill", &["mount"]);
    cluster.wait_for("one down", |status| status["servers_up"] == 2);
    assert_eq!(finding("server cs2"), ("wrong".to_owned(), "is down".to_owned()));
    assert_eq!(level(&of_mount), "wrong");
    cluster.dev("kill", &["master"]);
    assert_eq!(level("master"), "wrong");
    cluster.dev("start", &["master"]);
    cluster.dev("start", &["mount"]);
}

/// Eviction fails the descriptor that had buffered writes. The other one reopens.
#[test]
fn evicted_client_loses_buffered_writes_and_reconnects() {
    let cluster = Cluster::up(&["--", "master", "--session-lease-ms", "4000"]);
    let second = cluster.mount_again();
    let mut file = fs::File::create(cluster.path("kept")).unwrap();
    file.write_all(b"synced").unwrap();
    file.sync_all().unwrap();
    let sessions = || cluster.json(&["session", "list"])["sessions"].as_array().unwrap().clone();
    let before = sessions();
    assert_eq!(before.len(), 2);
    let evicted = before.iter().find(|session| session["open_files"] == 1).unwrap();
    let number = evicted["session"].to_string();
    let mut reader = fs::File::open(cluster.path("kept")).unwrap();
    let mut evict = Command::new(binaries().join("dfs"));
    evict.args(["--master", cluster.dev("addr", &[]).trim(), "session", "evict", &number]);
    let mut evict = evict.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut prompt, mut prompts) = (Vec::new(), evict.stdout.take().unwrap());
    while !prompt.ends_with(b"): ") {
        let mut byte = [0];
        prompts.read_exact(&mut byte).unwrap();
        prompt.push(byte[0]);
    }
    // Write only now: starting a process closes its copy of the descriptor, which flushes the file.
    file.write_all(b", and not").unwrap();
    writeln!(evict.stdin.take().unwrap(), "{number}").unwrap();
    assert!(evict.wait().unwrap().success());
    // The evicted client has a new session or none. The idle client has kept its own.
    let left: Vec<String> = sessions().iter().map(|session| session["session"].to_string()).collect();
    let other =
        before.iter().map(|session| session["session"].to_string()).find(|other| *other != number).unwrap();
    assert!(left.contains(&other) && !left.contains(&number), "{left:?}");
    assert_eq!(fs::read(second.0.join("kept")).unwrap(), b"synced");
    assert_eq!(file.sync_all().unwrap_err().raw_os_error(), Some(libc::EIO));
    assert!(file.write_all(b"more").is_err(), "the descriptor belongs to the evicted session");
    drop(file);
    fs::File::create(second.0.join("kept")).unwrap().write_all(b"theirs").unwrap();
    cluster.wait_for("the mount's new session", |status| status["sessions"] == 2);
    assert_eq!(fs::read(cluster.path("kept")).unwrap(), b"theirs");
    assert_eq!(std::io::read_to_string(&mut reader).unwrap(), "theirs");
    let unknown = refusal(&cluster.try_dfs(&["session", "evict", &number, "--yes"]));
    assert!(unknown.contains("dfs session list"), "{unknown}");
}

#[test]
fn support_bundle_collects_diagnostics_in_one_file() {
    let cluster = up();
    let etc = cluster.local("etc");
    fs::create_dir_all(etc.join("dfs")).unwrap();
    let options = format!(
        "data = \"{}\"\nadmin = \"{}\"\n",
        cluster.master_dir().display(),
        cluster.dev("admin", &["master"]).trim()
    );
    fs::File::create(etc.join("dfs/master.toml")).unwrap().write_all(options.as_bytes()).unwrap();
    let bundle = |name: &str| {
        let file = cluster.local(name);
        let output =
            cluster.try_dfs(&["support-bundle", file.to_str().unwrap(), "--etc", etc.to_str().unwrap()]);
        (file, output)
    };
    let (file, output) = bundle("one.tar.gz");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
    let unpacked = cluster.local("unpacked");
    fs::create_dir(&unpacked).unwrap();
    sh(&unpacked, &format!("tar -xz --strip-components=1 -f {}", file.display()));
    let json =
        |name: &str| -> Value { serde_json::from_slice(&fs::read(unpacked.join(name)).unwrap()).unwrap() };
    assert_eq!(json("cluster/servers.json")["servers"].as_array().unwrap().len(), 3);
    assert_eq!(json("cluster/status.json")["servers_up"], 3);
    assert!(json("doctor.json").as_array().unwrap().iter().any(|finding| finding["what"] == "master"));
    let text = |name: &str| fs::read_to_string(unpacked.join(name)).unwrap();
    assert!(text("daemons/master/metrics.txt").contains("dfs_master_"));
    assert!(text("daemons/master/options.toml").contains("admin"));
    assert!(text("machine/uname.txt").contains("Linux"));
    // An existing file is not overwritten.
    assert!(refusal(&bundle("one.tar.gz").1).contains("exists"));
    // A bundle is needed most when the master is down.
    cluster.dev("kill", &["master"]);
    let (_, output) = bundle("two.tar.gz");
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && printed.contains("not collected: cluster status"), "{printed}");
    assert!(printed.contains("not collected: daemons/master/metrics.txt"), "{printed}");
    cluster.dev("start", &["master"]);
}

#[test]
fn top_lists_servers_with_dead_ones_first() {
    let cluster = up();
    let screens = cluster.dfs(&["top", "--number", "2"]);
    assert_eq!(screens.matches("3 of 3 servers up").count(), 2, "{screens}");
    // The list of busy chunks names the server too, but not at the start of a line.
    assert_eq!(screens.lines().filter(|line| line.starts_with("cs2")).count(), 2, "{screens}");
    let screen = cluster.json(&["top"]);
    assert_eq!(screen["servers"].as_array().unwrap().len(), 3);
    assert_eq!(screen["status"]["servers_up"], 3);
    // Servers that are down come first.
    cluster.dev("kill", &["cs2"]);
    cluster.wait_for("its end", |status| status["servers_up"] == 2);
    assert_eq!(cluster.json(&["top"])["servers"][0]["name"], "cs2");
}

#[test]
fn progress_is_shown_only_on_a_terminal() {
    let cluster = up();
    let master = cluster.dev("addr", &[]);
    let line = format!("{} fsck", binaries().join("dfs").display());
    let run = |program: &str, args: &[&str]| {
        let mut run = Command::new(program);
        let output = run.args(args).env("DFS_MASTER", master.trim()).env("TERM", "xterm").output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    // `script` gives its command a terminal.
    let seen = run("script", &["-qec", &line, "/dev/null"]);
    assert!(seen.contains("checking the master's state") && seen.contains("clean: "), "{seen}");
    let read = run("sh", &["-c", &line]);
    assert!(read.starts_with("clean: ") && read.lines().count() == 1, "{read}");
}

/// Returns the in-flight operations of each process in `dfs ops`, or `None` for an unresponsive process.
fn ops(cluster: &Cluster, args: &[&str]) -> BTreeMap<String, Option<Vec<Value>>> {
    let report = cluster.json(&[&["ops"], args].concat());
    let daemons = report["daemons"].as_array().unwrap().iter();
    let at = |daemon: &Value| daemon["at"]["flights"].as_array().cloned();
    daemons.map(|daemon| (daemon["name"].as_str().unwrap().to_owned(), at(daemon))).collect()
}

#[test]
fn ops_shows_blocked_calls_and_unresponsive_servers() {
    // A write waits at the servers only while their leases last. For a finalized chunk, it would wait at the master
    // instead.
    let cluster = Cluster::up(&["--", "master", "--lease-ms", "20000", "--close-after", "600"]);
    let at = cluster.path("f");
    sh(&cluster.mount(), "head -c 100000 /dev/urandom >f; sync f");
    let ino = fs::metadata(&at).unwrap().ino();
    let quiet = ops(&cluster, &["--min", "900"]);
    assert_eq!(quiet.len(), 5, "{quiet:?}");
    assert!(quiet.values().flatten().all(Vec::is_empty), "{quiet:?}");
    // A file is on two of the three servers, so pausing two affects every file.
    for server in ["cs1", "cs2"] {
        cluster.dev("pause", &[server]);
    }
    // Write from another process. In this one, starting `dfs` would close a copy of the descriptor, and block too.
    let mut writer =
        Command::new("sh").args(["-c", "echo more >>\"$0\" && sync \"$0\""]).arg(at).spawn().unwrap();
    // Each poll waits for the unresponsive servers.
    let seen = (0..10).map(|_| ops(&cluster, &[])).find(|seen| {
        println!("{seen:?}");
        let mount = seen.iter().find(|(name, _)| name.starts_with("mount "));
        let flights = mount.and_then(|(_, flights)| flights.clone()).unwrap();
        let is = |flight: &Value, side: &str, op: &str| flight["side"] == side && flight["op"] == op;
        let application_waits = flights.iter().any(|flight| {
            (is(flight, "program", "fsync") || is(flight, "program", "flush"))
                && flight["peer"].as_str().unwrap().starts_with("process ")
        });
        application_waits && flights.iter().any(|flight| is(flight, "calls", "Write") && flight["ino"] == ino)
    });
    let seen = seen.expect("a blocked application and its write");
    let unresponsive: Vec<&str> =
        seen.iter().filter(|(_, at)| at.is_none()).map(|(name, _)| name.as_str()).collect();
    assert_eq!(unresponsive, ["chunk server cs1", "chunk server cs2"]);
    let printed = cluster.dfs(&["ops"]);
    assert!(
        printed.contains("chunk server cs1 is not responding") && printed.contains("in progress: "),
        "{printed}"
    );
    for server in ["cs1", "cs2"] {
        cluster.resume(server);
    }
    assert!(writer.wait().unwrap().success());
    let late = cluster.json(&["ops", "--number", "1000"]);
    let slow = |daemon: &Value| daemon["at"]["slow"].as_array().unwrap().clone();
    let slow: Vec<Value> = late["daemons"].as_array().unwrap().iter().flat_map(slow).collect();
    assert!(slow.iter().any(|flight| flight["op"] == "Write" && flight["ino"] == ino), "{late}");
}
