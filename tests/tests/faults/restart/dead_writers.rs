//! A writer that dies or freezes changes nothing behind the backs of other mounts.

use super::*;

const MIB: usize = 1 << 20;

/// Checks that a replica of the file's first chunk holds at least a block of this byte.
fn assert_stored(cluster: &Cluster, name: &str, byte: u8) {
    let held = dfs_tests::rot::chunks_of(cluster, &cluster.path(name)).remove(0);
    let has_block = |server: &String| {
        let file = fs::read(dfs_tests::rot::chunk_file(cluster, server, held.chunk)).unwrap_or_default();
        file.chunks(PAGE).any(|block| block == [byte; PAGE])
    };
    assert!(
        held.holders.iter().any(has_block),
        "the servers lack the dead writer's data, so this tests nothing"
    );
}

/// Writes 2 MiB, of which the client sends at least one at once, and kills it before its commit is due.
fn write_and_crash(mount: &Installed, file: &File, at: u64) {
    let client = mount.client();
    file.write_all_at(&vec![b'N'; 2 * MIB], at).unwrap();
    std::thread::sleep(Duration::from_millis(400));
    signal(client, Signal::KILL);
    until("other client", || mount.client() != client);
}

fn synced_file(mount: &Installed, name: &str, len: usize) -> File {
    let file = open(&mount.path(name));
    file.write_all_at(&vec![b'o'; len], 0).and_then(|()| file.sync_all()).unwrap();
    file
}

#[test]
fn overwrite_by_a_dead_writer_changes_the_times() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    let file = synced_file(&mount, "f", 4 * MIB);
    let times = || {
        cluster.path("f").metadata().map(|it| (it.modified().unwrap(), it.ctime(), it.ctime_nsec())).unwrap()
    };
    let before = times();
    write_and_crash(&mount, &file, 0);
    assert!(fs::read(cluster.path("f")).unwrap().contains(&b'N'));
    let after = times();
    assert!(after.0 > before.0 && (after.1, after.2) > (before.1, before.2), "{before:?} {after:?}");
}

#[test]
fn mtime_that_was_set_survives_its_client_unless_a_write_has_followed() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    let past = std::time::UNIX_EPOCH + Duration::from_secs(1 << 30);
    let inherited = synced_file(&mount, "inherited", 4 * MIB);
    inherited.set_modified(past).and_then(|()| inherited.sync_all()).unwrap();
    // The next leader learns of that time only from the client.
    cluster.dev("kill", &[&cluster.leader()]);
    let [kept, written, reopened] =
        ["kept", "written", "reopened"].map(|name| synced_file(&mount, name, 4 * MIB));
    [&kept, &written, &reopened].iter().for_each(|file| file.set_modified(past).unwrap());
    drop(reopened);
    let reopened = open(&mount.path("reopened"));
    reopened.write_all_at(&vec![b'N'; 2 * MIB], 0).unwrap();
    write_and_crash(&mount, &written, 0);
    for (name, is_changed) in [("inherited", false), ("kept", false), ("written", true), ("reopened", true)] {
        assert_eq!(fs::read(cluster.path(name)).unwrap().contains(&b'N'), is_changed, "{name}");
        assert_eq!(cluster.path(name).metadata().unwrap().modified().unwrap() != past, is_changed, "{name}");
    }
}

#[test]
fn gap_hides_the_data_of_a_dead_writer_beside_a_dead_replica_and_a_reader() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    let file = synced_file(&mount, "f", 2 * MIB + 5);
    let (client, holder) = (mount.client(), cluster.holders(&cluster.path("f")).remove(1));
    file.write_all_at(&vec![b'N'; 2 * MIB], 2 * MIB as u64 + 5).unwrap();
    std::thread::sleep(Duration::from_millis(400));
    cluster.send_signal(&holder, Signal::STOP);
    signal(client, Signal::KILL);
    until("other client", || mount.client() != client);
    drop(file);
    assert_stored(&cluster, "f", b'N');
    let _reader = File::open(mount.path("f")).unwrap();
    let writer = open(&cluster.path("f"));
    let size = usize::try_from(writer.metadata().unwrap().len()).unwrap();
    writer.write_all_at(b"end", 8 << 20).unwrap();
    assert!(fs::read(cluster.path("f")).unwrap()[size..8 << 20].iter().all(|byte| *byte == 0));
    cluster.resume(&holder);
}

/// Writes "first" over "ready", or behind it. Both replicas apply that, and restart before the frozen client has a reply. Another
/// mount then overwrites "ready". Returns the result of the write, and the file's contents.
fn write_across_a_restart_of_all_servers(at: u64) -> (io::Result<()>, Vec<u8>) {
    let cluster = Cluster::production(&[]);
    let mut mount = Installed::mount(&cluster, "a", "supervise");
    let dev = |verb| {
        let (dfs, dir) = (binaries().join("dfs"), cluster.local("cluster"));
        SERVERS
            .map(|server| format!("{} dev {verb} --dir {} {server}", dfs.display(), dir.display()))
            .join("; ")
    };
    let restart = format!("{}; {}", dev("kill"), dev("start"));
    // With both files open, each write goes straight to the servers.
    let (other, file) = (open(&cluster.path("f")), open(&mount.path("f")));
    file.write_all_at(b"start", 0).unwrap();
    mount.shell.run(&restart).unwrap();
    file.write_all_at(b"ready", 0).expect("a refusal by a restarted server leaves no doubt");

    let (client, holders) = (mount.client(), cluster.holders(&cluster.path("f")));
    cluster.send_signal(&holders[1], Signal::STOP);
    let writer = std::thread::spawn(move || (file.write_all_at(b"first", at), file));
    std::thread::sleep(Duration::from_millis(500));
    signal(client, Signal::STOP);
    cluster.send_signal(&holders[0], Signal::KILL);
    cluster.resume(&holders[1]);
    std::thread::sleep(Duration::from_millis(300));
    // Starting a program from this process would flush the frozen mount's file.
    let restarted = mount.shell.run(&restart);
    let seen = content(&other);
    let overwritten = other.write_all_at(b"later", 0).and_then(|()| other.sync_all());
    signal(client, Signal::CONT);
    let (written, file) = writer.join().unwrap();
    assert_eq!(seen.unwrap(), if at == 0 { b"first" } else { b"ready" }, "{restarted:?}");
    overwritten.unwrap();
    let contents = content(&other).unwrap();
    file.write_all_at(b"again", 0).unwrap();
    (written, contents)
}

#[test]
fn overwrite_is_not_repeated_after_a_restart_of_all_servers() {
    let (written, contents) = write_across_a_restart_of_all_servers(0);
    assert_eq!(contents, b"later");
    assert_eq!(written.unwrap_err().raw_os_error(), Some(libc::EIO));
}

#[test]
fn write_beyond_the_end_succeeds_across_a_restart_of_all_servers() {
    let (written, contents) = write_across_a_restart_of_all_servers(5);
    written.unwrap();
    assert_eq!(contents, b"laterfirst");
}

#[test]
fn extension_by_path_hides_the_data_of_a_dead_writer() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    let file = synced_file(&mount, "f", 2 * MIB + 5);
    write_and_crash(&mount, &file, 2 * MIB as u64 + 5);
    assert_stored(&cluster, "f", b'N');
    let size = usize::try_from(cluster.path("f").metadata().unwrap().len()).unwrap();
    let path = std::ffi::CString::new(cluster.path("f").into_os_string().into_encoded_bytes()).unwrap();
    // SAFETY: the path is a valid C string.
    assert_eq!(unsafe { libc::truncate(path.as_ptr(), 8 << 20) }, 0);
    assert!(fs::read(cluster.path("f")).unwrap()[size..].iter().all(|byte| *byte == 0));
}

#[test]
fn write_of_a_client_that_was_frozen_beyond_its_lease_takes_effect_once() {
    let cluster = Cluster::production(&[]);
    let mount = Installed::mount(&cluster, "a", "supervise");
    // With both files open, each write goes straight to the servers.
    let (other, file) = (open(&cluster.path("f")), open(&mount.path("f")));
    other.write_all_at(b"start", 0).and_then(|()| other.sync_all()).unwrap();
    file.write_all_at(b"ready", 0).unwrap();
    let client = mount.client();
    SERVERS.iter().for_each(|server| cluster.send_signal(server, Signal::STOP));
    let writer = std::thread::spawn(move || (file.write_all_at(b"first", 0), file));
    std::thread::sleep(Duration::from_millis(500));
    signal(client, Signal::STOP);
    SERVERS.iter().for_each(|server| cluster.send_signal(server, Signal::CONT));
    // Starting a program now would flush the frozen mount's file.
    std::thread::sleep(Duration::from_secs(36));
    let seen = content(&other);
    let overwritten = other.write_all_at(b"later", 0).and_then(|()| other.sync_all());
    signal(client, Signal::CONT);
    let (written, file) = writer.join().unwrap();
    assert_eq!(seen.unwrap(), b"first");
    overwritten.unwrap();
    assert_eq!(content(&other).unwrap(), b"later");
    assert_eq!(written.unwrap_err().raw_os_error(), Some(libc::EIO));
    file.write_all_at(b"again", 0).unwrap();
}
