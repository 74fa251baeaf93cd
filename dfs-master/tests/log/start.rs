//! The program itself, on a real directory whose log is damaged.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use dfs_master::wal::record;

/// The program, as the other tests of programs find it: what cargo has built last may be another version's by now.
fn master() -> Command {
    let built = PathBuf::from(env!("CARGO_BIN_EXE_dfs-master"));
    Command::new(std::env::var_os("DFS_BIN").map_or(built, |dir| Path::new(&dir).join("dfs-master")))
}

/// Starts the master and kills it as soon as it serves; what it says if it does not come to that.
fn start(dir: &Path, options: &[&str]) -> Result<(), String> {
    serve_until(dir, options, || true)
}

/// [`start`], but it is not killed before it is `done`.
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
            let mut said = String::new();
            master.stderr.take().unwrap().read_to_string(&mut said).unwrap();
            return Err(said);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    master.kill().unwrap();
    panic!("it neither serves nor ends");
}

/// Where the first command's payload begins, with which byte, and whether a later start vouches for it.
fn first_command(log: &File) -> Option<(u64, u8, bool)> {
    const COMMAND: u8 = 1;
    const OPENED: u8 = 32;
    let mut bytes = vec![0; 64 << 10];
    log.read_exact_at(&mut bytes, 0).unwrap();
    let (mut at, mut command, mut vouched) = (64, None, false);
    while bytes[at + 8..at + 16] != [0; 8] {
        match bytes[at + 40] {
            COMMAND if command.is_none() => command = Some(at + record::HEADER_LEN),
            OPENED => vouched = command.is_some(),
            _ => {}
        }
        at += record::wanted(&bytes[at..]).unwrap();
    }
    command.map(|at| (at as u64, bytes[at], vouched))
}

#[test]
fn a_damaged_log_is_started_from_once_its_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("master");
    fs::create_dir(&data).unwrap();
    let empty = start(dir.path(), &[]).unwrap_err();
    assert!(empty.contains("`dfs-master init`"), "{empty}");
    let made = master().args(["init", "--data"]).arg(&data).output();
    assert!(made.unwrap().status.success());
    let log = File::options().read(true).write(true).open(data.join("log/0000000000000001.seg")).unwrap();
    // Each start that ends before the first command would put one more entry in front of it.
    serve_until(dir.path(), &[], || first_command(&log).is_some()).unwrap();
    let (at, byte, _) = std::iter::repeat_with(|| {
        start(dir.path(), &[]).unwrap();
        first_command(&log).filter(|(_, _, vouched)| *vouched)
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
