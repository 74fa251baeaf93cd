//! Killed and paused clients with queued changes, and unresponsive chunk servers.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::thread;
use std::time::Duration;

use dfs_tests::cluster::sh;
use rustix::process::Signal;

use super::rig::{ATTEMPTS, Rig, SHORT_LEASES, close, errno, eventually, put, sync_dir};
use super::tree::{Tree, durable, pattern};

const STEPS: usize = 8;
const MIB: usize = 1 << 20;

/// Kills a client right after a close, before it can confirm the pending size. Returns the file's path below the mounts.
fn kill_after_close(rig: &Rig, name: &str, contents: &[u8]) -> String {
    let (mut victim, path) = (rig.mount(name, "tcp"), format!("{name}/d0/last"));
    rig.queueing(|| Tree::at(victim.root(), name).build(STEPS));
    put(&victim.root().join(&path), contents).unwrap();
    victim.signal(Signal::KILL);
    path
}

/// Kills a client in the middle of a build. Returns the number of steps that had returned.
fn kill_during_build(rig: &Rig, name: &str, options: &str, after: usize) -> usize {
    let mut victim = rig.mount(name, options);
    let built = Tree::at(victim.root(), name).build_during(|steps| {
        rig.queueing(|| steps(after));
        victim.signal(Signal::KILL);
    });
    built.0
}

/// All clients are killed before the first check, so that their sessions expire together.
fn killed_clients_leave_a_prefix(rig: &Rig) {
    let sizes = [4095, 4096, 4097, MIB - 1, MIB, MIB + 1].map(|len| pattern(len, len));
    let files = sizes.into_iter().chain([4096, 4097, MIB].map(|len| vec![0; len])).enumerate();
    let mut closed: Vec<_> =
        files.map(|(nth, data)| (kill_after_close(rig, &format!("closed{nth}"), &data), data)).collect();
    // The master must resolve these pending sizes from the intact replica.
    for nth in 0..2 {
        let data = pattern(1000 + nth, 5000);
        let path = kill_after_close(rig, &format!("corrupt{nth}"), &data);
        rig.corrupt(&data, nth);
        closed.push((path, data));
    }
    let mut builds = Vec::new();
    for after in [9, 22] {
        let done = kill_during_build(rig, &format!("plain{after}"), "tcp", after);
        builds.push((format!("plain{after}"), durable(done), done));
        let done = kill_during_build(rig, &format!("behind{after}"), "tcp,writebehind", after);
        builds.push((format!("behind{after}"), 0, done));
    }

    for (path, data) in closed {
        let found = fs::read(rig.cluster.path(&path)).unwrap();
        assert!(found == data, "{path} has {} of {} bytes", found.len(), data.len());
        Tree::at(&rig.cluster.mount(), path.split('/').next().unwrap()).assert_whole(STEPS);
    }
    for (name, least, done) in builds {
        Tree::at(&rig.cluster.mount(), &name).assert_prefix(least, done + 1);
    }
    rig.fsck();
}

fn lost_session_fails_one_change_and_one_sync(rig: &Rig) {
    for attempt in 0..ATTEMPTS {
        let name = format!("paused{attempt}");
        let mut victim = rig.mount(&name, "tcp");
        let (tree, dir) = (Tree::at(victim.root(), &name), victim.root().join(format!("{name}/d0")));
        rig.queueing(|| tree.build(STEPS));
        sync_dir(&dir).unwrap();
        symlink("target", dir.join("queued")).unwrap();
        victim.signal(Signal::STOP);
        // This waits for the end of the session.
        let is_lost = !rig.cluster.path(&format!("{name}/d0/queued")).is_symlink();
        victim.signal(Signal::CONT);
        if !is_lost {
            // The client was paused only after it had sent the change.
            continue;
        }
        let changes = [0, 1, 2, 3].map(|nth| errno(fs::create_dir(dir.join(format!("after{nth}")))));
        assert_eq!(changes, [libc::EIO, 0, 0, 0]);
        assert_eq!([(); 2].map(|()| errno(sync_dir(&dir))), [libc::EIO, 0]);
        assert!(!dir.join("queued").is_symlink() && !dir.join("after0").exists());
        tree.assert_whole(STEPS);
        return;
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
        let ended = dfs_tests::real::clock::poll(limit, || Ok(changes.is_finished().then_some(()))).unwrap();
        let was_blocked = !closing.is_finished();
        rig.signal_servers(Signal::CONT);
        assert!(ended.is_some() && was_blocked, "changes ended: {ended:?}, close blocked: {was_blocked}");
        closing.join().unwrap().unwrap();
    });
    assert_eq!(sh(&rig.cluster.mount(), "cat blocked/d0/file; ls other"), "blockednew\n");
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

#[test]
fn closed_files_survive_failures_of_clients_and_servers() {
    let rig = Rig::up(&SHORT_LEASES);
    killed_clients_leave_a_prefix(&rig);
    lost_session_fails_one_change_and_one_sync(&rig);
    blocked_close_delays_no_other_directory(&rig);
    build_survives_a_dead_server(&rig);
}
