//! Killed and paused clients with queued changes, and unresponsive chunk servers.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;
use std::thread;
use std::time::Duration;

use dfs_tests::cluster::{MountProcess, sh};
use dfs_tests::real::clock::{self, eventually};
use rustix::process::Signal;

use super::rig::{ATTEMPTS, Rig, SHORT_LEASES, close, end, errno, put, sync_dir};
use super::tree::{Tree, durable, pattern};

const STEPS: usize = 8;
const MIB: usize = 1 << 20;

/// Returns a victim's tree. It lies below the entries of the root, on which earlier victims hold leases until their sessions end.
fn tree_of(mount: &Path, victim: usize) -> Tree {
    Tree::at(mount, &format!("victim{victim}/below/tree"))
}

/// Kills a client right after a close, before it can confirm the pending size.
fn kill_after_close(rig: &Rig, nth: usize, contents: &[u8]) {
    let mut victim = rig.mount(&format!("victim{nth}"), "tcp");
    let tree = tree_of(victim.root(), nth);
    rig.queueing(|| tree.build(STEPS));
    put(&tree.0.join("d0/last"), contents).unwrap();
    victim.signal(Signal::KILL);
}

/// Kills a client in the middle of a build. Returns the number of steps that had returned.
fn kill_during_build(rig: &Rig, nth: usize, mode: &str, after: usize) -> usize {
    let mut victim = rig.mount(&format!("victim{nth}"), &format!("tcp,{mode}"));
    let built = tree_of(victim.root(), nth).build_during(|steps| {
        rig.queueing(|| steps(after));
        victim.signal(Signal::KILL);
    });
    built.0
}

/// All clients are killed before the first check, so that their sessions expire together.
fn killed_clients_leave_a_prefix(rig: &Rig) {
    let mut files =
        [5000, 5001, 4095, 4096, 4097, MIB - 1, MIB, MIB + 1].map(|len| pattern(len, len)).to_vec();
    files.extend([4096, 4097, MIB].map(|len| vec![0; len]));
    let builds = [("nowritebehind", 9), ("nowritebehind", 22), ("writebehind", 9), ("writebehind", 22)];
    let mount = rig.cluster.mount();
    for nth in 0..files.len() + builds.len() {
        fs::create_dir_all(tree_of(&mount, nth).0.parent().unwrap()).unwrap();
    }
    for (nth, data) in files.iter().enumerate() {
        kill_after_close(rig, nth, data);
        if nth < 2 {
            // The pending size must take effect although one replica or the other is corrupt.
            rig.corrupt(data, nth);
        }
    }
    let kill = |(nth, (mode, after))| (nth, mode, kill_during_build(rig, nth, mode, after));
    let builds: Vec<_> = (files.len()..).zip(builds).map(kill).collect();

    for (nth, data) in files.iter().enumerate() {
        let tree = tree_of(&mount, nth);
        let found = fs::read(tree.0.join("d0/last")).unwrap();
        assert!(found == *data, "{tree:?}: the last file has {} of {} bytes", found.len(), data.len());
        tree.assert_whole(STEPS);
    }
    for (nth, mode, done) in builds {
        tree_of(&mount, nth).assert_prefix(if mode == "writebehind" { 0 } else { durable(done) }, done + 1);
    }
    rig.fsck();
}

/// Pauses a client before it has sent a new symlink in `dir`, as far as the master's counts show. Returns the symlink's name.
fn pause_with_a_queued_change(rig: &Rig, victim: &mut MountProcess, dir: &Path) -> String {
    let (sent, mut tries) = (|| rig.count("apply_changes") + rig.count("symlink"), 0);
    eventually("a pause with a queued change", || {
        tries += 1;
        victim.signal(Signal::CONT);
        sync_dir(dir).unwrap();
        let before = sent();
        symlink("target", dir.join(format!("queued{tries}"))).unwrap();
        victim.signal(Signal::STOP);
        thread::sleep(Duration::from_millis(100));
        sent() == before
    });
    format!("queued{tries}")
}

fn lost_session_fails_one_change_and_one_sync(rig: &Rig) {
    for attempt in 0..ATTEMPTS {
        let name = format!("paused{attempt}");
        let mut victim = rig.mount(&name, "tcp");
        let (tree, dir) = (Tree::at(victim.root(), &name), victim.root().join(format!("{name}/d0")));
        rig.queueing(|| tree.build(STEPS));
        let link = pause_with_a_queued_change(rig, &mut victim, &dir);
        // This waits for the end of the session.
        let is_lost = !rig.cluster.path(&format!("{name}/d0/{link}")).is_symlink();
        victim.signal(Signal::CONT);
        if !is_lost {
            // The client was paused only after it had sent the change.
            continue;
        }
        let changes = [0, 1, 2, 3].map(|nth| errno(fs::create_dir(dir.join(format!("after{nth}")))));
        assert_eq!(changes, [libc::EIO, 0, 0, 0]);
        assert_eq!([(); 2].map(|()| errno(sync_dir(&dir))), [libc::EIO, 0]);
        assert!(!dir.join(link).is_symlink() && !dir.join("after0").exists());
        tree.assert_whole(STEPS);
        return end(victim);
    }
    panic!("no attempt lost a change");
}

/// A change of an open file is retried in the next session, but not if its error reports a loss.
fn chmod_that_waits_for_a_lost_queue_fails(rig: &Rig) {
    for attempt in 0..ATTEMPTS {
        let name = format!("waiting{attempt}");
        let mut victim = rig.mount(&name, "tcp");
        let dir = victim.root().join(format!("{name}/d0"));
        rig.queueing(|| Tree::at(victim.root(), &name).build(STEPS));
        let file = File::create(dir.join("open")).unwrap();
        file.sync_all().unwrap();
        let link = pause_with_a_queued_change(rig, &mut victim, &dir);
        let is_lost = !rig.cluster.path(&format!("{name}/d0/{link}")).is_symlink();
        let chmod = || errno(file.set_permissions(Permissions::from_mode(0o2750)));
        let first = thread::scope(|scope| {
            let first = scope.spawn(chmod);
            thread::sleep(Duration::from_millis(100));
            victim.signal(Signal::CONT);
            first.join().unwrap()
        });
        if is_lost {
            assert_eq!([first, chmod()], [libc::EIO, 0]);
            assert_eq!(errno(sync_dir(&dir)), libc::EIO);
            drop(file);
            return end(victim);
        }
    }
    panic!("no attempt lost a change");
}

fn blocked_close_delays_no_other_directory(rig: &Rig) {
    let writer = rig.mount("writer", "tcp");
    let (blocked, other) = (Tree::at(writer.root(), "blocked"), Tree::at(writer.root(), "other"));
    other.build(STEPS);
    rig.queueing(|| blocked.build(STEPS));
    let file = File::create(blocked.0.join("d0/file")).unwrap();
    rig.signal_servers(Signal::STOP);
    file.write_all_at(b"blocked", 0).unwrap();
    thread::scope(|scope| {
        let closing = scope.spawn(|| close(file));
        // Lets the close queue its size first.
        thread::sleep(Duration::from_millis(20));
        let changes = scope.spawn(|| {
            rig.queueing(|| (0..STEPS).for_each(|step| other.remove(step).unwrap()));
            fs::create_dir_all(other.0.join("new/below")).unwrap();
            sync_dir(&other.0).unwrap();
            assert!(rig.cluster.path("other/new/below").is_dir());
        });
        let limit = Duration::from_secs(60);
        let ended = clock::poll(limit, || Ok(changes.is_finished().then_some(()))).unwrap();
        let was_blocked = !closing.is_finished();
        rig.signal_servers(Signal::CONT);
        assert!(ended.is_some() && was_blocked, "changes ended: {ended:?}, close blocked: {was_blocked}");
        closing.join().unwrap().unwrap();
    });
    assert_eq!(sh(&rig.cluster.mount(), "cat blocked/d0/file; ls other"), "blockednew\n");
    end(writer);
}

/// The client's staged files have their first chunks on the dead server too.
fn build_survives_a_dead_server(rig: &Rig) {
    eventually("all servers are up", || rig.cluster.json(&["status"])["servers_up"] == 3);
    let writer = rig.mount("survivor", "tcp");
    let (done, result) = Tree::at(writer.root(), "survivor").build_during(|steps| {
        rig.queueing(|| steps(16));
        rig.cluster.send_signal("cs1", Signal::KILL);
        steps(24);
    });
    result.unwrap();
    Tree::at(&rig.cluster.mount(), "survivor").assert_whole(done);
}

/// Only the leader knows a client's open files, so its successor cannot make up for an mtime that the client still had.
#[test]
fn closed_file_has_its_mtime_after_the_loss_of_client_and_leader() {
    let rig = Rig::up(&SHORT_LEASES);
    let (mut victim, leader) = (rig.mount("overwriter", "tcp"), rig.cluster.leader());
    let tree = Tree::at(victim.root(), "overwritten");
    rig.queueing(|| tree.build(STEPS));
    let file = File::create_new(tree.0.join("d0/db")).unwrap();
    let overwrite = |byte| file.write_all_at(&[byte; 4096], 0).and_then(|()| file.sync_data()).unwrap();
    overwrite(1);
    let before = file.metadata().unwrap().modified().unwrap();
    overwrite(2);
    close(file).unwrap();
    victim.signal(Signal::KILL);
    rig.cluster.dev("kill", &[&leader]);
    let path = rig.cluster.path("overwritten/d0/db");
    assert_eq!(fs::read(&path).unwrap(), [2; 4096]);
    assert!(fs::metadata(&path).unwrap().modified().unwrap() > before);
}

#[test]
fn closed_files_survive_failures_of_clients_and_servers() {
    let rig = Rig::up(&SHORT_LEASES);
    killed_clients_leave_a_prefix(&rig);
    lost_session_fails_one_change_and_one_sync(&rig);
    chmod_that_waits_for_a_lost_queue_fails(&rig);
    blocked_close_delays_no_other_directory(&rig);
    build_survives_a_dead_server(&rig);
}

#[test]
fn return_of_an_idle_grant_delays_no_close() {
    let rig = Rig::up(&[]);
    let writer = rig.mount("idle", "tcp");
    let (file, tree) =
        (File::create(writer.root().join("flushed")).unwrap(), Tree::at(writer.root(), "idle"));
    file.write_all_at(b"flushed", 0).unwrap();
    file.sync_all().unwrap();
    rig.queueing(|| tree.build(STEPS));
    sync_dir(&tree.0).unwrap();
    rig.signal_masters(Signal::STOP);
    // The grants become idle, and the client queues their return.
    thread::sleep(Duration::from_secs(3));
    let closing = thread::spawn(|| close(file));
    let ended = clock::poll(Duration::from_secs(20), || Ok(closing.is_finished().then_some(()))).unwrap();
    rig.signal_masters(Signal::CONT);
    assert!(ended.is_some(), "the close waits for the master");
    closing.join().unwrap().unwrap();
    assert_eq!(fs::read(rig.cluster.path("flushed")).unwrap(), b"flushed");
}
