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
