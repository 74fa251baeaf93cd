//! Setup, backup and disaster recovery of secure clusters, and the absence of secrets from everything that is shared.

mod restore;

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Output;

use dfs_proto::security::{Blob, PrivateKey, Token};
use dfs_tests::cluster::{Cluster, binaries, refusal, sh};
use dfs_tests::real::clock::eventually;
use serde_json::Value;

const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];
/// The length of the fragments by which secrets are recognized.
const NEEDLE: usize = 16;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn write(path: &Path, bytes: impl AsRef<[u8]>) {
    fs::File::create(path).unwrap().write_all(bytes.as_ref()).unwrap();
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

fn stdout(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn master(args: &[&str]) -> Output {
    std::process::Command::new(binaries().join("dfs-master")).args(args).output().unwrap()
}

/// Starts a secure cluster whose servers give up on a dead master quickly, with one file.
fn cluster_with_file() -> Cluster {
    let options = ["--lease-ms", "1500", "--session-lease-ms", "2s", "--close-after", "100ms"];
    let cluster = Cluster::secure(&[&["--", "master"], &options[..]].concat());
    sh(&cluster.mount(), "echo precious > file; sync file");
    wait_for_mirrors(&cluster);
    cluster
}

fn wait_for_mirrors(cluster: &Cluster) {
    cluster.wait_for("an idle, durable log", |status| {
        status["chunks_open"] == 0 && status["durable_index"] == status["last_index"]
    });
    eventually("current mirrors", || cluster.dfs(&["status"]).contains("3 of 3 log mirrors"));
}

fn lose_master(cluster: &Cluster) {
    for member in ["mount", "master"] {
        cluster.dev("kill", &[member]);
    }
    fs::remove_dir_all(cluster.master_dir()).unwrap();
}

/// Waits for the chunk servers, accepting the loss of the newest records, and reads the file through a new mount.
fn assert_serves(cluster: &Cluster) {
    eventually("three servers", || {
        let report = cluster.json(&["recover"]);
        if !report["hold"].is_null() {
            _ = cluster.try_dfs(&["recover", "--accept-metadata-loss", &report["last_index"].to_string()]);
        }
        let status = cluster.json(&["status"]);
        status["servers_up"] == 3 && status["hold"].is_null()
    });
    cluster.dev("start", &["mount"]);
    assert_eq!(sh(&cluster.mount(), "cat file"), "precious\n");
    assert!(refusal(&cluster.try_dfs_as("none", &["status"])).contains("dfs join"));
}

/// Starts a master that has a new CA, and joins all other processes again.
fn start_and_rejoin(cluster: &Cluster) {
    let old = cluster.local("old-admin.credential");
    fs::rename(cluster.admin_credential(), &old).unwrap();
    fs::rename(cluster.master_dir().join("security/admin.credential"), cluster.admin_credential()).unwrap();
    cluster.dev("start", &["master"]);
    assert!(refusal(&cluster.try_dfs_as(&old, &["status"])).contains("cannot authenticate"));
    for (member, role) in
        SERVERS.map(|server| (server, "chunkserver")).into_iter().chain([("mount", "client")])
    {
        let (token, to) = (cluster.token(member, &["--role", role]), cluster.credential_of(member));
        _ = cluster.dfs(&["join", "--force", "--token-file", text(&token), "--credential", text(&to)]);
    }
}

fn server_options(cluster: &Cluster) -> Vec<String> {
    cluster.server_addrs().iter().map(|addr| format!("--server={addr}")).collect()
}

/// Runs `dfs ARGS SERVERS` once the servers' leases have expired, and returns its output.
fn query_servers(cluster: &Cluster, credential: &Path, args: &[&str], servers: &[String]) -> String {
    let args: Vec<&str> = args.iter().copied().chain(servers.iter().map(String::as_str)).collect();
    let mut output = String::new();
    eventually("the end of the leases", || {
        let run = cluster.try_dfs_as(credential, &args);
        let is_early = !run.status.success()
            && String::from_utf8_lossy(&run.stderr).contains("this server has a master");
        if !is_early {
            output = stdout(&run);
        }
        !is_early
    });
    output
}

#[test]
fn restored_backup_accepts_the_old_credentials() {
    let cluster = cluster_with_file();
    let monitor = cluster.join("monitor", &["--role", "monitor"]);
    let revoked = cluster.join("revoked", &["--role", "admin"]);
    _ = cluster.dfs(&["credential", "revoke", "revoked"]);
    let (backup, data) = (cluster.local("backup"), cluster.master_dir());
    assert!(!cluster.try_dfs_as(&monitor, &["backup", text(&backup)]).status.success());
    assert!(cluster.dfs(&["backup", text(&backup)]).contains("keep this backup secret"));
    let key = backup.join("security/ca.key");
    assert_eq!(fs::metadata(&key).unwrap().mode() & 0o777, 0o600);
    let ca = read_json(&key);
    assert_eq!(ca, read_json(&data.join("security/ca.key")));
    lose_master(&cluster);

    let restore = ["restore", text(&backup), "--to", text(&data)];
    let other_key = serde_json::to_value(PrivateKey::generate().unwrap()).unwrap();
    for (field, value, why) in [("key", other_key, "damaged"), ("cluster", "01".into(), "the CA of cluster")]
    {
        let mut wrong = ca.clone();
        wrong[field] = value;
        write(&key, wrong.to_string());
        assert!(refusal(&cluster.try_dfs(&restore)).contains(why));
        assert!(!data.exists());
    }
    fs::remove_file(&key).unwrap();
    assert_eq!(cluster.json(&["restore", text(&backup)])["ca"], "missing");
    write(&key, ca.to_string());
    assert_eq!(cluster.json(&restore)["ca"], "included");
    assert!(stdout(&master(&["check", "--data", text(&data)])).contains("clean"));

    cluster.dev("start", &["master"]);
    assert_serves(&cluster);
    cluster.dfs_as(&monitor, &["status"]);
    cluster.dfs_as(data.join("security/admin.credential"), &["credential", "list"]);
    assert!(refusal(&cluster.try_dfs_as(&revoked, &["status"])).contains("revoked"));
}

#[test]
fn recovery_from_servers_needs_the_saved_ca_or_a_reset() {
    let cluster = cluster_with_file();
    let (data, ca, servers) = (cluster.master_dir(), cluster.local("ca.key"), server_options(&cluster));
    fs::copy(data.join("security/ca.key"), &ca).unwrap();
    lose_master(&cluster);

    let recover = ["recover", "--from-servers", "--to", text(&data)];
    let stranger = cluster.try_dfs_as("none", &[&recover[..], &[&servers[0]]].concat());
    assert!(refusal(&stranger).contains("--ca"));
    let with_ca = cluster.local("with-ca");
    let args = ["recover", "--from-servers", "--ca", text(&ca), "--to", text(&with_ca)];
    assert!(query_servers(&cluster, Path::new("none"), &args, &servers).contains("the CA is included"));
    assert_eq!(read_json(&with_ca.join("security/ca.key")), read_json(&ca));

    let advice = query_servers(&cluster, &cluster.admin_credential(), &recover, &servers);
    let start = master(&["run", "--data", text(&data), "--listen", "127.0.0.1:0", "--admin", "off"]);
    assert_eq!(start.status.code(), Some(2), "{start:?}");
    let begin = refusal(&master(&["secure", "begin", "--data", text(&data)]));
    for message in [&advice[..], &String::from_utf8_lossy(&start.stderr), &begin] {
        assert!(message.contains("dfs secure restore") && message.contains("dfs secure reset"), "{message}");
    }
    let restore = ["secure", "restore", "--data", text(&data), "--ca", text(&ca)];
    assert!(cluster.dfs(&restore).contains("stay valid"));
    cluster.dev("start", &["master"]);
    assert_serves(&cluster);
    assert!(refusal(&cluster.try_dfs(&restore)).contains("is running"));

    for member in ["mount", "master"] {
        cluster.dev("stop", &[member]);
    }
    let reset = ["secure", "reset", "--data", text(&data)];
    assert!(refusal(&cluster.try_dfs(&reset)).contains("--yes"));
    assert_eq!(read_json(&data.join("security/ca.key")), read_json(&ca));
    _ = cluster.dfs(&[&reset[..], &["--yes"]].concat());
    start_and_rejoin(&cluster);
    assert_serves(&cluster);
    cluster.dev("kill", &["master"]);
    assert!(refusal(&cluster.try_dfs(&restore)).contains("another CA"));
}

#[test]
fn rebuilt_namespace_stays_secure() {
    let cluster = cluster_with_file();
    let (data, servers) = (cluster.master_dir(), server_options(&cluster));
    lose_master(&cluster);
    let args = ["rebuild-namespace", "--to", text(&data)];
    assert!(query_servers(&cluster, &cluster.admin_credential(), &args, &servers).contains("new CA"));

    // Disks do not show that their cluster was secure.
    SERVERS.iter().for_each(|server| _ = cluster.dev("kill", &[server]));
    for (name, flags) in [("default", &[][..]), ("secure", &["--secure"]), ("open", &["--open"])] {
        let to = cluster.local(name);
        let args = [&["--credential", "none", "--to", text(&to)], flags].concat();
        let output = cluster.offline(&["rebuild-namespace"], &SERVERS, &args);
        assert!(stdout(&output).contains("metadata rebuilt"));
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains("cluster is open"), name == "open");
        assert_eq!(to.join("security/master.credential").exists(), name != "open");
        assert_eq!(to.join("listen").exists(), name == "open");
    }

    start_and_rejoin(&cluster);
    SERVERS.iter().for_each(|server| _ = cluster.dev("start", &[server]));
    assert_serves(&cluster);
}

#[test]
fn init_keeps_the_owner_and_never_turns_a_secure_directory_into_an_open_one() {
    let base = tempfile::tempdir().unwrap();
    let data = base.path().join("master");
    fs::create_dir(&data).unwrap();
    chown(&data, Some(4321), Some(4322)).expect("this test needs root");
    assert!(stdout(&master(&["init", "--data", text(&data)])).contains("Back up the CA key"));
    assert_eq!(sh(&data, "find . ! -uid 4321 -o ! -gid 4322; find security -perm /077"), "");
    assert!(refusal(&master(&["secure", "begin", "--data", text(&data)])).contains("already has a CA"));

    // This is the state after an interruption just before the last step.
    fs::remove_file(data.join("cluster.json")).unwrap();
    let key = read_json(&data.join("security/ca.key"));
    for flags in [&[][..], &["--secure"], &["--open"]] {
        let output = master(&[&["init", "--data", text(&data)], flags].concat());
        assert!(refusal(&output).contains("contains security"));
    }
    assert_eq!(read_json(&data.join("security/ca.key")), key);

    fs::remove_dir_all(data.join("security")).unwrap();
    let open = master(&["init", "--open", "--data", text(&data)]);
    assert!(stdout(&open).starts_with("cluster "));
    assert!(String::from_utf8_lossy(&open.stderr).contains("this cluster is open"));
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    sh(dir, "find . -type f").lines().map(|name| dir.join(name)).collect()
}

/// Returns fragments of a secret: raw, in hexadecimal, and in both base64 alphabets at each alignment.
fn needles(secret: &[u8]) -> Vec<Vec<u8>> {
    let hex = secret.iter().fold(String::new(), |hex, byte| hex + &format!("{byte:02x}"));
    let mut forms = vec![secret.to_vec(), hex.to_uppercase().into_bytes(), hex.into_bytes()];
    for skip in 0..3 {
        let base64 = serde_json::to_string(&Blob(secret[skip..].to_vec())).unwrap().replace('"', "");
        forms.push(base64.replace('+', "-").replace('/', "_").into_bytes());
        forms.push(base64.into_bytes());
    }
    forms.iter().map(|form| form[..NEEDLE].to_vec()).collect()
}

/// Returns the private scalar of a credential's or a CA's key. The rest of its PKCS #8 form is public.
fn scalar(path: &Path) -> Vec<u8> {
    let key: PrivateKey = serde_json::from_value(read_json(path)["key"].take()).unwrap();
    assert_eq!(key.pkcs8()[34..36], [4, 32], "an octet string of 32 bytes");
    key.pkcs8()[36..68].to_vec()
}

fn contains_any(bytes: &[u8], needles: &BTreeSet<Vec<u8>>) -> bool {
    // Log segments are preallocated, and mostly zeros.
    let used =
        bytes.chunks(4096).rposition(|block| block != &[0; 4096][..block.len()]).map_or(0, |last| last + 1);
    bytes[..bytes.len().min(used * 4096)].windows(NEEDLE).any(|window| needles.contains(window))
}

/// Creates a support bundle from configuration files that contain or point at secrets, and unpacks it.
fn careless_bundle(cluster: &Cluster, token: &str, ticket: &str) -> PathBuf {
    let (etc, data, archive) = (cluster.local("etc"), cluster.local("data"), cluster.local("bundle.tar.gz"));
    fs::create_dir_all(etc.join("dfs")).unwrap();
    fs::create_dir(&data).unwrap();
    symlink(cluster.master_dir().join("security/ca.key"), data.join("member.json")).unwrap();
    write(
        &etc.join("dfs/master.toml"),
        format!("data = {:?}\nadmin = 'off'\nname = '{ticket}'", text(&data)),
    );
    write(&etc.join("dfs/master-json.toml"), read_json(&cluster.admin_credential()).to_string());
    let master = cluster.dev("addr", &[]);
    let fuse =
        format!("master = '{}'\nmount-point = '{}'\ncredential = '{token}'", master.trim(), text(&data));
    write(&etc.join("dfs/fuse-a.toml"), fuse);
    _ = cluster.dfs(&["support-bundle", "--etc", text(&etc), "--since", "1s", text(&archive)]);
    sh(&cluster.local(""), "mkdir bundle; tar -xzf bundle.tar.gz -C bundle --strip-components 1");
    cluster.local("bundle")
}

#[test]
fn no_secret_reaches_logs_mirrors_bundles_or_command_lines() {
    let cluster = Cluster::secure(&["--", "master", "--snapshot-records", "10", "--log-level", "debug"]);
    let client = cluster.join("client", &["--role", "client"]);
    let tokens = [cluster.local("client.token"), cluster.token("unused", &["--role", "admin"])]
        .map(|file| fs::read_to_string(file).unwrap().trim().to_owned());
    let ticket = cluster.dfs(&["page", "--bearer"]).trim().to_owned();
    let checkpoint = cluster.json(&["status"])["last_index"].as_u64();
    sh(&cluster.mount(), "for n in $(seq 40); do mkdir $n; sync .; done");
    cluster.wait_for("a checkpoint", |status| status["snapshot_index"].as_u64() >= checkpoint);
    wait_for_mirrors(&cluster);
    let bundle = careless_bundle(&cluster, &tokens[1], &ticket);
    assert!(fs::read_to_string(bundle.join("security.txt")).unwrap().contains("mode: secure"));
    for file in ["master/member.json", "master/options.toml", "fuse-a/options.toml"] {
        assert!(
            fs::read_to_string(bundle.join("daemons").join(file)).unwrap().contains("[redacted]"),
            "{file}"
        );
    }

    let security = cluster.master_dir().join("security");
    let mut keys =
        vec![client, cluster.admin_credential(), security.join("ca.key"), security.join("master.credential")];
    keys.extend(["cs1", "cs2", "cs3", "mount"].map(|member| cluster.credential_of(member)));
    let mut all: BTreeSet<Vec<u8>> = keys.iter().flat_map(|file| needles(&scalar(file))).collect();
    all.extend(tokens.iter().flat_map(|token| needles(&Token::decode(token).unwrap().secret.0)));
    all.insert(ticket.as_bytes()[ticket.len() - NEEDLE..].to_vec());
    for secret in keys.iter().chain([&cluster.local("unused.token")]) {
        assert!(contains_any(&fs::read(secret).unwrap(), &all), "the search misses {secret:?}");
    }

    let mut files = [files_in(&cluster.local("cluster")), files_in(&bundle)].concat();
    for pid in sh(&cluster.local("cluster/run"), "awk 1 *.pid").lines() {
        files.extend(["cmdline", "environ"].map(|name| Path::new("/proc").join(pid).join(name)));
    }
    for part in ["master/log/", "master/snapshot/", "master-copy/", "log/cs1.log", "/cmdline"] {
        assert!(files.iter().any(|file| text(file).contains(part)), "nothing in {part} is searched");
    }
    for file in files.iter().filter(|file| !keys.contains(file)) {
        // Old checkpoints can be deleted meanwhile.
        let bytes = match fs::read(file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            other => other.unwrap(),
        };
        assert!(!contains_any(&bytes, &all), "{file:?} contains a secret");
    }
}
