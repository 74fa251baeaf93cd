//! `dfs-fuse --restart`: what continues, and what happens if the handover cannot be made.

use std::collections::BTreeSet;
use std::os::unix::fs::OpenOptionsExt;

use dfs_tests::cluster::sh;
use rustix::fs::{AtFlags, CWD};

use super::*;

/// Returns a file without a name. Before Linux 6.1, FUSE has only named ones.
fn temporary_file(dir: &std::path::Path) -> File {
    match File::options().read(true).write(true).custom_flags(libc::O_TMPFILE).open(dir) {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) && !can_resend() => {
            open(&dir.join("temporary"))
        }
        opened => opened.unwrap(),
    }
}

#[test]
fn open_files_locks_mappings_and_listings_continue() {
    let cluster = Cluster::production(&[]);
    cluster.turn_trash_off();
    let mut mount = Installed::mount(&cluster, "a", "supervise");
    sh(
        &mount.at,
        "mkdir list tree; echo old > tree/f; cd list; seq 400 | xargs touch; cp /bin/sleep ../program",
    );
    _ = cluster.dfs(&["snapshot", "create", &cluster.path("tree").display().to_string(), "s"]);
    let mut in_snapshot = Shell::start(Command::new("bash"));
    in_snapshot.run(&format!("cd {}/tree/.snapshots/s; exec 7<f", mount.at.display())).unwrap();
    let mut running = Command::new(mount.path("program")).arg("600").spawn().unwrap();

    let (held, buffered, unlinked) =
        (open(&mount.path("held")), open(&mount.path("buffered")), open(&mount.path("gone")));
    lock(&held);
    rustix::fs::fcntl_lock(&buffered, FlockOperation::LockExclusive).unwrap();
    fs::remove_file(mount.path("gone")).unwrap();
    let unnamed = temporary_file(&mount.at);
    let mapping = map(&open(&mount.path("mapped")));
    let mut listing = fs::read_dir(mount.path("list")).unwrap().map(|entry| entry.unwrap().file_name());
    let mut listed: Vec<_> = listing.by_ref().take(10).collect();
    let processes = [mount.client(), mount.supervisor()];

    for round in 1..=3_u8 {
        [&buffered, &unlinked, &unnamed].into_iter().for_each(|mut file| file.write_all(&[round]).unwrap());
        mapping.store(0, &[round]);
        mount.install();
        assert!(mount.restart().unwrap().contains("restarted with dfs-fuse"));
        until("new binary in both processes", || processes.iter().all(|pid| mount.runs_installed(*pid)));
        assert_eq!(mapping.get(0), round);
    }

    assert!(is_locked(&cluster.path("held")));
    let other = open(&cluster.path("buffered"));
    assert!(rustix::fs::fcntl_lock(&other, FlockOperation::NonBlockingLockExclusive).is_err());
    for file in [&buffered, &other, &unlinked, &unnamed] {
        file.sync_all().unwrap();
        assert_eq!(content(file).unwrap(), [1, 2, 3]);
    }
    rustix::fs::linkat(CWD, by_descriptor(&unnamed), CWD, mount.path("named"), AtFlags::SYMLINK_FOLLOW)
        .unwrap();
    assert_eq!(fs::read(cluster.path("named")).unwrap(), [1, 2, 3]);
    mapping.sync().unwrap();
    assert_eq!(fs::read(cluster.path("mapped")).unwrap()[0], 3);
    listed.extend(listing);
    assert_eq!((listed.len(), listed.iter().collect::<BTreeSet<_>>().len()), (400, 400));
    assert_eq!(in_snapshot.run("ls; cat f - <&7"), Ok("f\nold\nold\n".to_owned()));
    assert_eq!(fs::write(cluster.path("program"), b"").unwrap_err().raw_os_error(), Some(libc::ETXTBSY));
    running.kill().and_then(|()| running.wait()).unwrap();

    // The inherited handles still release what they hold.
    drop((held, buffered));
    until("release of the lock", || !is_locked(&cluster.path("held")));
    rustix::fs::fcntl_lock(&other, FlockOperation::NonBlockingLockExclusive).unwrap();

    // The new supervisor has the mount too.
    mount.crash();
    assert_eq!(in_snapshot.run("cat f"), Ok("old\n".to_owned()));
}

#[test]
fn lock_wait_continues_or_postpones_the_restart() {
    let cluster = Cluster::production(&[]);
    let mut mount = Installed::mount(&cluster, "a", "nosupervise");
    let holder = open(&cluster.path("f"));
    lock(&holder);
    let wanted = open(&mount.path("f"));
    let waiter = std::thread::spawn(move || (lock(&wanted), wanted));
    until("lock wait", waits_for_a_lock);
    for _ in 0..2 {
        match mount.restart() {
            Ok(_) => assert!(can_resend()),
            Err(why) => assert!(!can_resend() && why.contains("waiting for a lock"), "{why}"),
        }
    }
    assert!(!waiter.is_finished());
    drop(holder);
    let ((), _wanted) = waiter.join().unwrap();
    mount.restart().unwrap();
    assert!(is_locked(&cluster.path("f")));
}

#[test]
fn quota_export_and_remount_still_apply() {
    let cluster = Cluster::production(&[]);
    sh(&cluster.mount(), "mkdir -m 777 home; echo secret > outside");
    _ = cluster.dfs(&["quota", "set", &cluster.path("home").display().to_string(), "--bytes", "2MiB"]);
    let credential = cluster.join("guest", &["--role", "client", "--path", "/home", "--squash", "root"]);
    let (mut mount, _) = Installed::prepare(&cluster, "a");
    let mut command = Command::new(mount.program());
    command
        .args(["--master", cluster.dev("addr", &[]).trim(), "--credential"])
        .arg(credential)
        .arg(&mount.at);
    assert!(command.status().unwrap().success());

    let mut file = open(&mount.path("f"));
    file.write_all(&vec![1; 1 << 20]).unwrap();
    mount.restart().unwrap();
    let refused = (0..8).find_map(|_| file.write_all(&vec![2; 1 << 20]).and_then(|()| file.sync_all()).err());
    assert_eq!(refused.unwrap().raw_os_error(), Some(libc::EDQUOT));
    assert_eq!(sh(&mount.at, "touch g; ls; stat -c %u g"), "f\ng\n65534\n");
    drop(file);

    mount.shell.run(&format!("mount -i -o remount,ro {}", mount.at.display())).unwrap();
    mount.restart().unwrap();
    assert_eq!(fs::write(mount.path("h"), b"").unwrap_err().raw_os_error(), Some(libc::EROFS));
}

#[test]
fn failed_restart_leaves_the_client_running() {
    let cluster = Cluster::production(&["--replicas", "3"]);
    let mut mount = Installed::mount(&cluster, "a", "supervise");
    let (mut file, client, program) = (open(&mount.path("f")), mount.client(), mount.program());
    lock(&file);
    let refuses = |mount: &mut Installed, why: &str| {
        let said = mount.restart().unwrap_err();
        assert!(said.contains(why) && said.contains("the running client continues"), "{said}");
        assert_eq!((said.lines().count(), mount.client()), (1, client));
    };

    fs::remove_file(&program).unwrap();
    refuses(&mut mount, "No such file");
    for (script, why) in [
        ("exit 0", "no result"),
        ("echo \"dfs-fuse: unexpected argument '$1'\" >&2; exit 2", "unexpected argument"),
    ] {
        fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        refuses(&mut mount, why);
    }
    mount.install();

    let as_nobody =
        format!("setpriv --reuid 65534 --regid 65534 --clear-groups {} --restart", program.display());
    let said = mount.shell.run(&format!("{as_nobody} {}", mount.at.display())).unwrap_err();
    assert!(said.contains("permission denied"), "{said}");
    let said =
        mount.shell.run(&format!("{} --restart {}", program.display(), mount.dir.display())).unwrap_err();
    assert!(said.contains("not a dfs mount"), "{said}");

    SERVERS.iter().for_each(|server| cluster.send_signal(server, Signal::STOP));
    file.write_all(b"buffered").unwrap();
    refuses(&mut mount, "buffered writes");
    SERVERS.iter().for_each(|server| cluster.resume(server));

    file.sync_all().unwrap();
    mount.restart().unwrap();
    assert!(is_locked(&cluster.path("f")));
    assert_eq!(fs::read(cluster.path("f")).unwrap(), b"buffered");
}

#[test]
fn binary_that_needs_the_mount_or_fails_late_costs_nothing() {
    let cluster = Cluster::production(&[]);
    let (mut mount, mut command) = Installed::prepare(&cluster, "a");
    command.args(["-o", "supervise"]).env("LD_LIBRARY_PATH", mount.path("lib"));
    assert!(command.status().unwrap().success());
    let (program, real) = (mount.program(), binaries().join("dfs-fuse"));
    let install = |script: String| {
        fs::remove_file(&program).unwrap();
        fs::write(&program, format!("#!/bin/sh\n{script}\nexec {} \"$@\"\n", real.display())).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    };
    let file = open(&mount.path("f"));
    lock(&file);
    mount.restart().unwrap();

    install(format!("test -e {}", mount.path("f").display()));
    let said = mount.restart().unwrap_err();
    assert!(said.contains("is on this mount"), "{said}");

    install("case $DFS_FUSE_INHERIT in *Check*) ;; *) exit 1 ;; esac".to_owned());
    let said = mount.restart().unwrap_err();
    assert!(said.contains("the previous one has taken over"), "{said}");
    file.write_all_at(b"kept", 0).and_then(|()| file.sync_all()).unwrap();
    assert!(is_locked(&cluster.path("f")));

    mount.install();
    // The namespace hides the mounts of other tests, which may hang.
    let doctor = format!(
        "unshare --mount sh -c 'findmnt -rn -t fuseblk.dfs,fuse.dfs -o TARGET | grep -vx {at} | xargs -n 1 umount -icl; {} --master {} --credential {} doctor' | grep {at}",
        binaries().join("dfs").display(),
        cluster.dev("addr", &[]).trim(),
        cluster.admin_credential().display(),
        at = mount.at.display()
    );
    assert!(mount.shell.run(&doctor).unwrap().contains("is responding"));
    fs::remove_file(mount.program()).unwrap();
    signal(mount.supervisor(), Signal::KILL);
    assert!(mount.shell.run(&doctor).unwrap().contains("has lost its supervisor"));
}

#[test]
fn killed_supervisor_is_replaced() {
    let cluster = Cluster::production(&[]);
    let mut mount = Installed::mount(&cluster, "a", "supervise");
    let log = mount.dir.join("log");
    let replace_supervisor = |mount: &Installed| {
        File::create(&log).unwrap();
        signal(mount.supervisor(), Signal::KILL);
        let started = || {
            let text = fs::read_to_string(&log).unwrap();
            text.split_once("started another pid=")?.1.lines().next()?.parse::<u32>().ok()
        };
        until("new supervisor", || started().is_some());
        started().unwrap()
    };
    let file = open(&mount.path("f"));
    let supervisor = replace_supervisor(&mount);
    assert!(!mount.restart().unwrap().contains("without a supervisor"));
    mount.crash();
    file.write_all_at(b"kept", 0).and_then(|()| file.sync_all()).unwrap();
    assert_eq!((mount.supervisor(), fs::read(cluster.path("f")).unwrap()), (supervisor, b"kept".to_vec()));

    drop(file);
    let supervisor = replace_supervisor(&mount);
    mount.shell.run(&format!("umount {}", mount.at.display())).unwrap();
    until("end of the supervisor", || fs::read_link(format!("/proc/{supervisor}/exe")).is_err());
    assert!(!fs::read_to_string(&log).unwrap().contains("ERROR"));
}

#[test]
fn restart_all_reaches_the_mounts_of_other_users() {
    let cluster = Cluster::production(&[]);
    let (mount, _) = Installed::prepare(&cluster, "a");
    let credential = cluster.join("user", &["--role", "client"]);
    // The namespace hides the machine's other mounts from the command.
    let script = format!(
        "{DETACH_MOUNTS}
        mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse
        mkdir user user/mnt; cp {credential} user/credential; chown -R 65534:65534 user
        user() {{ setpriv --reuid 65534 --regid 65534 --clear-groups \"$@\"; }}
        trap 'umount -cl mnt user/mnt' EXIT
        ./dfs-fuse --master {masters} --credential {own} --pid-file pid mnt
        user ./dfs-fuse --master {masters} --credential user/credential --pid-file user/pid -o supervise user/mnt
        ./dfs-fuse --restart-all | sort | sed \"s,$PWD/,,\" | cut -d ' ' -f 1,2
        user ./dfs-fuse --restart-all | wc -l
        kill -9 $(cat user/pid); until user ls user/mnt 2>/dev/null; do :; done
        grep -c -- --inherit /proc/$(cat pid)/cmdline",
        credential = credential.display(),
        own = cluster.credential_of("mount").display(),
        masters = cluster.dev("addr", &[]).trim(),
    );
    fs::write(mount.dir.join("script"), script).unwrap();
    let output = sh(&mount.dir, "unshare --mount --propagation private bash -eu script");
    assert_eq!(output, "mnt: restarted\nuser/mnt: restarted\n1\n1\n");
}

#[test]
fn stores_into_a_shared_page_survive_a_restart_and_are_reported_after_a_crash() {
    let cluster = Cluster::production(&[]);
    let mut mount = Installed::mount(&cluster, "a", "supervise");
    let (other, file) = (open(&cluster.path("f")), open(&mount.path("f")));
    let (theirs, ours) = (map(&other), Mapping::new(&file, 0, PAGE).unwrap());
    ours.store(0, b"a");
    theirs.store(1, b"b");
    // Reaches the file, but not yet the other mount's page.
    drop(theirs);
    mount.restart().unwrap();
    ours.sync().unwrap();
    other.sync_all().unwrap();
    assert_eq!(content(&other).unwrap()[..2], *b"ab");
    ours.store(2, b"c");
    mount.crash();
    assert_eq!(ours.sync(), Err(rustix::io::Errno::IO));
    assert_eq!(content(&other).unwrap()[..3], *b"ab\0");
}
