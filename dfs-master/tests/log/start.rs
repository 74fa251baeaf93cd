//! Runs the master binary on a real directory with a corrupt log.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use dfs_master::wal::record;

/// Locates the binary as the other process tests do, because cargo's latest build may be of another version by now.
fn master() -> Command {
    let built = PathBuf::from(env!("CARGO_BIN_EXE_dfs-master"));
    Command::new(std::env::var_os("DFS_BIN").map_or(built, |dir| Path::new(&dir).join("dfs-master")))
}

/// Starts the master, and kills it as soon as it serves. Returns its stderr if it exits instead.
fn start(dir: &Path, options: &[&str]) -> Result<(), String> {
    serve_until(dir, options, || true)
}

/// Like [`start`], but kills the master only once `done` returns true.
fn serve_until(dir: &Path, options: &[&str], done: impl Fn() -> bool) -> Result<(), String> {
    let port = dir.join("port");
    fs::remove_file(&port).unwrap_or_default();
    let mut master = master()
        .args(["run", "--listen", "127.0.0.1:0", "--admin", "off", "--load-log-mib", "0", "--data"])
        .arg(dir.join("master"))
        .arg("--port-file")
        .arg(&port)
        .args(options)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    for _ in 0..6000 {
        if port.exists() && done() {
            master.kill().unwrap();
            master.wait().unwrap();
            return Ok(());
        }
        if master.try_wait().unwrap().is_some() {
            let mut stderr = String::new();
            master.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
            return Err(stderr);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    master.kill().unwrap();
    panic!("it neither serves nor ends");
}

/// Returns the offset and the first byte of the first command's payload, and whether a later start proves it durable.
fn first_command(log: &File) -> Option<(u64, u8, bool)> {
    const COMMAND: u8 = 1;
    const OPENED: u8 = 32;
    let mut bytes = vec![0; 64 << 10];
    log.read_exact_at(&mut bytes, 0).unwrap();
    let (mut at, mut command, mut proven_durable) = (64, None, false);
    while bytes[at + 8..at + 16] != [0; 8] {
        match bytes[at + 40] {
            COMMAND if command.is_none() => command = Some(at + record::HEADER_LEN),
            OPENED => proven_durable = command.is_some(),
            _ => {}
        }
        at += record::claimed_len(&bytes[at..]).unwrap();
    }
    command.map(|at| (at as u64, bytes[at], proven_durable))
}

#[test]
fn corrupt_log_starts_once_the_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("master");
    fs::create_dir(&data).unwrap();
    let empty = start(dir.path(), &[]).unwrap_err();
    assert!(empty.contains("`dfs-master init`"), "{empty}");
    let made = master().args(["init", "--open", "--data"]).arg(&data).output();
    assert!(made.unwrap().status.success());
    let log = File::options().read(true).write(true).open(data.join("log/0000000000000001.seg")).unwrap();
    // Each start that ends before the first command would put one more entry in front of it.
    serve_until(dir.path(), &[], || first_command(&log).is_some()).unwrap();
    let (at, byte, _) = std::iter::repeat_with(|| {
        start(dir.path(), &[]).unwrap();
        first_command(&log).filter(|(_, _, proven_durable)| *proven_durable)
    })
    .take(20)
    .find_map(|found| found)
    .expect("a master that serves writes to its log");
    log.write_all_at(&[byte ^ 1], at).unwrap();

    let refused = start(dir.path(), &[]).unwrap_err();
    assert!(refused.contains("`dfs-master run --accept-metadata-loss 1`"), "{refused}");
    assert!(
        refused.contains("`dfs recover --from-servers`") && !refused.contains("dfs-master init"),
        "{refused}"
    );
    start(dir.path(), &["--accept-metadata-loss", "2"]).unwrap_err();
    start(dir.path(), &["--accept-metadata-loss", "1"]).unwrap();
    start(dir.path(), &[]).unwrap();
}
