//! The kernel checks permissions against its copy of an inode, and discards the reply to a getattr that a notification has overtaken.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use dfs_tests::stop::SetOnDrop;
use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::{Team, as_user};

/// Runs `work` while another thread repeats `change`.
fn beside<T>(change: impl Fn(u64) + Sync, work: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| (0..).take_while(|_| !is_done.load(Ordering::SeqCst)).for_each(&change));
        let _done = SetOnDrop(&is_done);
        work()
    })
}

fn touch(file: &File, nth: u64) {
    file.set_modified(UNIX_EPOCH + Duration::from_secs(nth)).unwrap();
}

#[test]
fn users_first_access_to_a_new_mount_succeeds_while_its_root_changes() {
    let team = Team::up();
    let (root, at) = (File::open(team.cluster.mount()).unwrap(), team.cluster.local("foreground"));
    fs::create_dir(&at).unwrap();
    let refusal = |_| {
        let mut client = team.cluster.mount_command(&at, "defaults").arg("--foreground").spawn().unwrap();
        let is_mounted = || fs::read_to_string("/proc/self/mounts").unwrap().contains(at.to_str().unwrap());
        dfs_tests::real::clock::eventually("the mount", is_mounted);
        let found = as_user(|| fs::metadata(at.join("team")));
        rustix::mount::unmount(&at, rustix::mount::UnmountFlags::DETACH).unwrap();
        client.wait().unwrap();
        found.err()
    };
    let refusals = beside(|nth| touch(&root, nth), || Vec::from_iter((0..20).filter_map(refusal)));
    assert!(refusals.is_empty(), "{refusals:?}");
}

/// Changes the mode of root's inode on one mount. Returns how often the user's next check on the other mount has the wrong result.
fn wrong_checks(team: &Team, name: &str, rounds: u32) -> usize {
    let is_wrong = |round: &u32| {
        // Lets the kernel cache the old mode.
        (0..round % 16).for_each(|_| drop(fs::metadata(team.path(1, name))));
        let may_read = round.is_multiple_of(2);
        let mode = Permissions::from_mode(if may_read { 0o755 } else { 0o700 });
        fs::set_permissions(team.path(0, name), mode).unwrap();
        as_user(|| accessat(CWD, team.path(1, name), Access::READ_OK, AtFlags::EACCESS)).is_ok() != may_read
    };
    (0..rounds).filter(is_wrong).count()
}

#[test]
fn new_mode_of_a_directory_applies_while_another_mount_changes_it() {
    let team = Team::up();
    fs::create_dir(team.path(0, "dir")).unwrap();
    let dir = File::open(team.path(0, "dir")).unwrap();
    assert_eq!(beside(|nth| touch(&dir, nth), || wrong_checks(&team, "dir", 300)), 0);
}

#[test]
fn new_mode_of_a_file_applies_while_another_mount_writes_it() {
    let team = Team::up();
    let (writer, reader) = (team.open(0, "log", 0), team.open(1, "log", 0));
    let grow = |nth| {
        writer.write_all_at(b"x", nth).unwrap();
        reader.read_exact_at(&mut [0], nth).unwrap();
    };
    assert_eq!(beside(grow, || wrong_checks(&team, "log", 60)), 0);
    assert_eq!(beside(|nth| touch(&writer, nth), || wrong_checks(&team, "log", 60)), 0);
}
