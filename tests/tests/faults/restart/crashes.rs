//! `kill -9` of a supervised client: what continues, what fails, and what is reported.

use std::os::unix::fs::OpenOptionsExt;

use dfs_tests::cluster::sh;

use super::*;

fn errno<T: std::fmt::Debug>(result: io::Result<T>) -> i32 {
    result.unwrap_err().raw_os_error().unwrap()
}

/// Writes and closes `d/closed` while the servers are stopped, and kills the client. Returns another open file of that directory.
fn crash_after_close(cluster: &Cluster, mount: &Installed, before_close: impl Fn(&File)) -> File {
    // A close waits for the servers unless its directory is granted, and a slow fsync can outlast the grant.
    for _ in 0..8 {
        fs::create_dir(mount.path("d")).unwrap();
        (0..8).for_each(|n| fs::write(mount.path(&format!("d/{n}")), b"early").unwrap());
        let [closed, other] = ["d/closed", "d/other"].map(|name| open(&mount.path(name)));
        File::open(mount.path("d")).unwrap().sync_all().unwrap();
        SERVERS.iter().for_each(|server| cluster.send_signal(server, Signal::STOP));
        closed.write_all_at(b"is lost", 0).unwrap();
        before_close(&other);
        let close = std::thread::spawn(move || drop(closed));
        let returned = clock::poll(Duration::from_secs(2), || Ok(close.is_finished().then_some(()))).unwrap();
        returned.inspect(|()| mount.crash());
        SERVERS.iter().for_each(|server| cluster.resume(server));
        close.join().unwrap();
        if returned.is_some() {
            return other;
        }
        drop(other);
        fs::remove_dir_all(mount.path("d")).unwrap();
    }
    panic!("every close waited for the servers");
}

#[test]
fn only_descriptors_that_lost_writes_or_locks_fail() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    sh(&mount.at, "mkdir volume; echo x > volume/f; cp /bin/sleep program");
    let bind = mount.dir.join("bind");
    fs::create_dir(&bind).unwrap();
    let mut unshare = Command::new("unshare");
    unshare.args(["--mount", "--propagation", "private", "bash"]);
    let mut container = Shell::start(unshare);
    let (at, bind) = (mount.at.display(), bind.display());
    container.run(&format!("mount --bind {at}/volume {bind}; findmnt -rn -t fuseblk.dfs,fuse.dfs -o TARGET | grep -vx {bind} | xargs -n 1 umount -icl; cd {bind}")).unwrap();
    let mut running = Command::new(mount.path("program")).arg("600").spawn().unwrap();

    let names = ["synced", "flushed", "unlocked", "locked", "buffered"];
    let [synced, flushed, unlocked, locked, buffered] = names.map(|name| open(&mount.path(name)));
    for file in [&synced, &flushed, &unlocked, &locked, &buffered] {
        file.write_all_at(b"before", 0).and_then(|()| file.sync_all()).unwrap();
    }
    let sibling = open(&mount.path("buffered"));
    lock(&locked);
    lock(&unlocked);
    rustix::fs::flock(&unlocked, FlockOperation::Unlock).unwrap();
    flushed.write_all_at(b"BEFORE", 0).unwrap();
    drop(flushed.try_clone().unwrap());
    // The stopped client cannot write back.
    buffered.write_all_at(b"is lost!", 0).unwrap();
    signal(mount.client(), Signal::STOP);
    mount.crash();

    assert_eq!(container.run(&format!("cat f {bind}/f; touch g; ls")), Ok("x\nx\nf\ng\n".to_owned()));
    for file in [&synced, &unlocked] {
        assert_eq!(content(file).unwrap(), b"before");
        file.write_all_at(b"after!", 0).and_then(|()| file.sync_all()).unwrap();
    }
    assert_eq!(content(&flushed).unwrap(), b"BEFORE");
    assert_eq!(errno(flushed.sync_all()), libc::EIO, "nobody can vouch for its unsynced write");
    flushed.sync_all().unwrap();
    assert_eq!(fs::read(cluster.path("synced")).unwrap(), b"after!");
    assert!(!is_locked(&cluster.path("locked")));
    assert_eq!(fs::write(cluster.path("program"), b"").unwrap_err().raw_os_error(), Some(libc::ETXTBSY));
    running.kill().and_then(|()| running.wait()).unwrap();

    assert_eq!(content(&sibling).unwrap(), b"before", "the kernel's page still had the lost write");
    assert_eq!(errno(sibling.sync_all()), libc::EIO);
    sibling.sync_all().unwrap();
    for _ in 0..2 {
        for file in [&locked, &buffered] {
            for code in [errno(file.write_all_at(b"x", 0)), errno(file.sync_all())] {
                assert!([libc::EIO, libc::ESTALE].contains(&code), "{code}");
            }
        }
        mount.crash();
    }
    // The last crash has renewed the loss, and a release would consume it only after the close has returned.
    buffered.sync_all().unwrap_err();
    drop((locked, buffered, sibling));
    let again = open(&mount.path("buffered"));
    again.write_all_at(b"again!", 0).and_then(|()| again.sync_all()).unwrap();
    assert_eq!(fs::read(cluster.path("buffered")).unwrap(), b"again!");
}

#[test]
fn unreported_losses_survive_a_restart_and_another_crash() {
    let cluster = Cluster::production(&["--replicas", "3"]);
    let mut mount = Installed::mount(&cluster, "a", "supervise,writebehind");
    let [writer, sibling] = ["f", "f"].map(|name| open(&mount.path(name)));
    writer.sync_all().unwrap();
    let changed = crash_after_close(&cluster, &mount, |other| {
        writer.write_all_at(b"is lost", 0).unwrap();
        other.set_permissions(fs::Permissions::from_mode(0o777)).unwrap();
    });
    drop(writer);
    mount.restart().unwrap();
    mount.crash();

    for (file, name) in [(&sibling, "f"), (&File::open(mount.path("d/closed")).unwrap(), "closed")] {
        // The stopped servers may have received the write.
        assert!(file.sync_all().is_err() || content(file).unwrap() == b"is lost", "{name}");
        file.sync_all().unwrap();
    }
    assert!(changed.sync_all().is_err() || changed.metadata().unwrap().mode() & 0o777 == 0o777);
    let log = fs::read_to_string(mount.dir.join("log")).unwrap();
    let named = format!("lost writes to this file ino={}", sibling.metadata().unwrap().ino());
    assert!(log.contains(&named) && log.contains("killed by signal 9"), "{log}");
}

#[test]
fn successor_waits_for_its_credential() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    let (file, credential) = (open(&mount.path("f")), cluster.credential_of("mount"));
    file.write_all_at(b"kept", 0).and_then(|()| file.sync_all()).unwrap();
    fs::rename(&credential, mount.dir.join("moved")).unwrap();
    signal(mount.client(), Signal::KILL);
    let log = || fs::read_to_string(mount.dir.join("log")).unwrap();
    until("six attempts", || log().matches("cannot take over the mount").count() >= 6);
    fs::rename(mount.dir.join("moved"), &credential).unwrap();
    assert_eq!(content(&file).unwrap(), b"kept");
}

#[test]
fn kernel_keeps_nothing_that_the_crashed_client_gave_it() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    sh(&cluster.mount(), "echo 1 > changed; touch removed; chmod 755 .");
    let show = "stat -c %a . changed; cat changed; for f in removed new; do [ -e $f ] && echo $f; done; true";
    assert_eq!(sh(&mount.at, show), "755\n644\n1\nremoved\n");
    mount.crash();
    sh(&cluster.mount(), "chmod 600 changed; echo 22 > changed; rm removed; touch new; chmod 711 .");
    assert_eq!(sh(&mount.at, show), "711\n600\n22\nnew\n");
}

#[test]
fn lost_queue_and_lost_closed_file_are_reported() {
    let cluster = Cluster::production(&["--replicas", "3"]);
    let mount = Installed::mount(&cluster, "a", "supervise,writebehind");
    drop(crash_after_close(&cluster, &mount, |_| ()));
    let dir = File::open(mount.path("d")).unwrap();

    assert_eq!(errno(fs::create_dir(mount.path("e"))), libc::EIO);
    // Each kind of call reports the loss once, however many crashes follow.
    mount.crash();
    fs::create_dir(mount.path("e")).unwrap();
    assert_eq!(errno(dir.sync_all()), libc::EIO);
    dir.sync_all().unwrap();
    assert_eq!(errno(File::open(mount.path("d/closed")).unwrap().sync_all()), libc::EIO);
    assert_eq!(fs::read(mount.path("d/7")).unwrap(), b"early");
}

#[test]
fn unanswered_calls_are_repeated_only_if_that_is_safe() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    sh(&cluster.mount(), "mkdir d e; echo x > d/f; touch held");
    let holder = open(&cluster.path("held"));
    lock(&holder);
    let (wanted, dir) = (open(&mount.path("held")), File::open(mount.path("e")).unwrap());
    let waiter = std::thread::spawn(move || rustix::fs::flock(&wanted, FlockOperation::LockExclusive));
    until("lock wait", waits_for_a_lock);
    dir.metadata().unwrap();

    let masters = ["master1", "master2", "master3"];
    masters.iter().for_each(|master| cluster.send_signal(master, Signal::STOP));
    let path = mount.path("d/f");
    let reader = std::thread::spawn(move || fs::read(path));
    let changer = std::thread::spawn(move || {
        rustix::fs::fsetxattr(&dir, "user.a", b"1", rustix::fs::XattrFlags::empty())
    });
    let is_blocked = |task: fs::DirEntry| {
        // `wchan` is always 0 on Debian's Linux 5.10.
        let shows_wait =
            |file| fs::read_to_string(task.path().join(file)).is_ok_and(|at| at.contains("request_wait"));
        shows_wait("wchan") || shows_wait("stack")
    };
    until("three blocked calls", || {
        fs::read_dir("/proc/self/task").unwrap().flatten().map(is_blocked).filter(|is| *is).count() == 3
    });
    // A request that the client answers at once proves that it has read the earlier ones.
    (0..4).for_each(|_| _ = rustix::fs::getxattr(&mount.at, "security.dfs-alive", &mut [0_u8; 0][..]));
    mount.crash();
    masters.iter().for_each(|master| cluster.resume(master));
    drop(holder);

    let (read, changed, locked) = (reader.join().unwrap(), changer.join().unwrap(), waiter.join().unwrap());
    if can_resend() {
        assert_eq!((read.unwrap(), changed, locked), (b"x\n".to_vec(), Err(rustix::io::Errno::IO), Ok(())));
    } else {
        let aborted = Err(rustix::io::Errno::CONNABORTED);
        assert_eq!((errno(read), changed, locked), (libc::ECONNABORTED, aborted, aborted));
    }
    assert_eq!(fs::read(mount.path("d/f")).unwrap(), b"x\n");
}

#[test]
fn client_with_a_thread_stuck_in_the_kernel_is_replaced() {
    // A group would elect a new leader after its pause, which cannot know that the mapped page is still current.
    let cluster = Cluster::up(&["--secure"]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    let file = open(&mount.path("f"));
    let mapping = map(&file);
    file.sync_all().unwrap();
    mapping.store(0, &[7]);
    cluster.send_signal("master", Signal::STOP);
    // The successor's invalidation waits for the writeback of the dirty page, and that for the master.
    mount.crash();
    let tasks = format!("/proc/{}/task", mount.client());
    let is_stuck = |task: fs::DirEntry| {
        fs::read_to_string(task.path().join("stat")).is_ok_and(|stat| stat.contains("(dfs-notify) D"))
    };
    // A page fault or a contended lock shows the same state for a moment.
    let is_running = || Ok((!fs::read_dir(&tasks)?.flatten().any(is_stuck)).then_some(()));
    until("blocked invalidation", || clock::poll(Duration::from_millis(300), is_running).unwrap().is_none());
    mount.crash();
    // The writeback must outlast the time after which the calls of killed threads are interrupted.
    let has_exited = || !Path::new(&tasks).exists();
    let early_exit = clock::poll(Duration::from_secs(3), || Ok(has_exited().then_some(()))).unwrap();
    cluster.resume("master");
    until("exit of the killed client", has_exited);

    // An older kernel cannot resend the writeback, so it fails if the killed client had read it. On the latest ones, the kill
    // ends the invalidation's wait, and the client exits early without a loss.
    let lost = file.sync_all().is_err();
    assert_eq!(lost, early_exit.is_some() && !can_resend());
    assert!(lost || fs::read(cluster.path("f")).unwrap()[0] == 7);
}

#[test]
fn crash_loop_ends_with_a_new_mount() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    fs::write(mount.path("f"), b"kept").unwrap();
    // The kernel would serve cached pages of a dead mount.
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(mount.path("f")).unwrap();
    for crash in 1..=5 {
        let victim = mount.client();
        // The client has no handler for this signal, and it leaves no core dump.
        signal(victim, Signal::USR2);
        until("other client", || mount.client() != victim);
        assert_eq!(content(&file).is_ok(), crash < 5, "crash {crash}");
    }
    assert_eq!(fs::read(mount.path("f")).unwrap(), b"kept");
}

/// Kills the client with changes queued in each directory, the first of them in flight. Returns false if one was not queued.
pub(super) fn crash_with_queued_changes(
    cluster: &Cluster,
    mount: &Installed,
    dirs: &[PathBuf],
    keeps_supervisor: bool,
) -> bool {
    let masters = ["master1", "master2", "master3"];
    for dir in dirs {
        fs::create_dir(dir).unwrap();
        (0..8).for_each(|n| fs::write(dir.join(n.to_string()), b"data").unwrap());
    }
    for dir in dirs {
        fs::remove_file(dir.join("1")).unwrap();
        File::open(dir).unwrap().sync_all().unwrap();
    }
    masters.iter().for_each(|master| cluster.send_signal(master, Signal::STOP));
    let change = |dir: &PathBuf| {
        fs::remove_file(dir.join("0"))?;
        std::thread::sleep(Duration::from_millis(8));
        fs::set_permissions(dir.join("2"), fs::Permissions::from_mode(0o600))?;
        File::create(dir.join("new")).map(drop)
    };
    let dirs = dirs.to_vec();
    let removals = std::thread::spawn(move || dirs.iter().try_for_each(change));
    let returned =
        clock::poll(Duration::from_millis(500), || Ok(removals.is_finished().then_some(()))).unwrap();
    if returned.is_some() {
        if !keeps_supervisor {
            signal(mount.supervisor(), Signal::STOP);
        }
        signal(mount.client(), Signal::KILL);
    }
    masters.iter().for_each(|master| cluster.resume(master));
    removals.join().unwrap().unwrap();
    returned.is_some()
}

#[test]
fn queued_changes_survive_crashes() {
    let cluster = Cluster::production(&[]);
    // The supervisor is the default.
    let mount = Installed::mount(&cluster, "a", "rw");
    for round in 0..2 {
        let names = |attempt: u32| ["a", "b"].map(|name| mount.path(&format!("{name}{round}{attempt}")));
        let dirs =
            (0..8).map(names).find(|dirs| crash_with_queued_changes(&cluster, &mount, dirs, true)).unwrap();
        for dir in &dirs {
            let other = cluster.mount().join(dir.file_name().unwrap());
            assert!(!other.join("0").exists() && other.join("new").exists());
            assert_eq!(other.join("2").metadata().unwrap().mode() & 0o777, 0o600);
            // Nothing was lost, so no call fails.
            File::open(dir).and_then(|dir| dir.sync_all()).unwrap();
            fs::create_dir(dir.join("later")).unwrap();
        }
    }
}

#[test]
fn every_directory_with_a_lost_change_fails_one_fsync_and_a_commit_by_unlink_is_kept() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    let supervisor = mount.supervisor();
    let names = |attempt: u32| ["a", "b", "c"].map(|name| mount.path(&format!("{name}{attempt}")));
    let dirs =
        (0..8).map(names).find(|dirs| crash_with_queued_changes(&cluster, &mount, dirs, false)).unwrap();
    cluster.wait_for("the crashed session expires", |status| status["sessions"] == 1);
    signal(supervisor, Signal::CONT);
    let sync = |dir: &Path| File::open(dir).and_then(|dir| dir.sync_all());
    until("the successor", || fs::metadata(&dirs[0]).is_ok());
    assert_eq!(errno(sync(&dirs[0])), libc::EIO);
    sync(&mount.at).unwrap();
    assert_eq!(errno(sync(&dirs[1])), libc::EIO);
    // An unreported loss outlasts another crash.
    mount.crash();
    assert_eq!(errno(sync(&dirs[2])), libc::EIO);
    dirs.iter().for_each(|dir| sync(dir).unwrap());

    // SQLite's default journal commits when it is unlinked.
    _ = fs::create_dir(mount.path("reports the loss"));
    fs::create_dir(mount.path("db")).unwrap();
    for rows in [5, 10, 15] {
        let commits = "db = sqlite3.connect('db/d', isolation_level=None); db.execute('create table if not exists t (n)'); \
                       [db.execute('insert into t values (1)') for _ in range(5)]";
        let client = mount.client();
        sh(
            &mount.at,
            &format!("python3 -c \"import os, sqlite3; {commits}; os.kill({client}, 9); os._exit(0)\""),
        );
        let count = "print(sqlite3.connect('db/d').execute('select count(*) from t').fetchone()[0])";
        assert_eq!(
            sh(&cluster.mount(), &format!("python3 -c \"import sqlite3; {count}\"")).trim(),
            rows.to_string()
        );
    }
}
