//! A program that runs on one mount and the writers of another exclude each other, in the production configuration.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "a file of a test need not survive")]

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use dfs_tests::cluster::{Cluster, sh};

fn is_busy<T>(result: io::Result<T>) -> bool {
    result.err().and_then(|error| error.raw_os_error()) == Some(libc::ETXTBSY)
}

fn truncate(path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes()).unwrap();
    // SAFETY: the path is a valid string.
    if unsafe { libc::truncate(path.as_ptr(), 0) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[test]
fn running_program_cannot_be_written_from_another_mount() {
    let cluster = Cluster::production(&[]);
    let second = cluster.mount_again();
    sh(cluster.local("").as_path(), "chmod 755 .; cp /bin/sleep mnt/program");
    let (here, there) = (cluster.path("program"), second.0.join("program"));
    let run = |seconds| Command::new(&here).arg(seconds).uid(65534).gid(65534).spawn();

    let mut running = run("600").unwrap();
    let leader = cluster.leader();
    for fails_over in [false, true] {
        if fails_over {
            cluster.dev("kill", &[&leader]);
            cluster.wait_for_successor(&leader);
            cluster.wait_for("both clients have reconnected", |_| {
                let list = cluster.json(&["session", "list"]);
                list["sessions"].as_array().unwrap().iter().all(|session| session["connected"] == true)
            });
        }
        assert!(is_busy(File::options().append(true).open(&there)));
        assert!(is_busy(fs::write(&there, b"")) && is_busy(truncate(&there)));
        assert_eq!(fs::read(&there).unwrap(), fs::read("/bin/sleep").unwrap());
    }
    assert!(Command::new(&there).arg("0").status().unwrap().success(), "it may run on both");
    running.kill().and_then(|()| running.wait()).unwrap();

    // Neither a program that has just exited nor a writer that has just closed is in the way, and neither is a reader.
    for _ in 0..10 {
        fs::copy("/bin/sleep", &there).unwrap();
        assert!(run("0").unwrap().wait().unwrap().success());
        let _reader = File::open(&here).unwrap();
        fs::copy("/bin/sleep", &there).unwrap();
    }
    let writer = File::options().write(true).open(&there).unwrap();
    assert!(is_busy(run("0")));
    drop(writer);

    // As on one machine, the name can be replaced.
    let mut running = run("600").unwrap();
    sh(&second.0, "cp /bin/true new; mv new program");
    assert!(running.try_wait().unwrap().is_none());
    running.kill().and_then(|()| running.wait()).unwrap();
}
