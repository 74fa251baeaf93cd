//! Team directories: changes are queued under quotas, ACLs, other extended attributes and sticky bits, with the results of a local
//! filesystem. Also directories that are large, or in a snapshot.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::thread;

use dfs_tests::cluster::sh;

use super::rig::{Rig, end, errno, put, sync_dir};
use super::tree::pattern;

const MEMBER: &str = "setpriv --reuid 5001 --regid 5001 --groups 5002 bash -ec";
const SETUP: &str = "
    chgrp 5002 .; chmod 2770 .; setfacl -m d:g:5002:rwx,d:u:5003:rx,d:o::- .; setfattr -n user.label -v team .
    mkdir -m 1777 sticky closed; setfacl -m u:5001:rx closed; echo theirs | tee sticky/theirs > closed/theirs
    for n in $(seq 20); do echo $n > labelled$n; setfattr -n user.label -v $n labelled$n; done";
/// Prints the errors of the changes that must fail.
const WORK: &str = "
    export LC_ALL=C; umask 027
    for n in $(seq 20); do
        mkdir d$n; echo $n > d$n/file; ln -s file d$n/link; echo own > sticky/own$n; chmod 640 d$n/file; mv labelled$n d$n/
        [ $((n % 2)) = 0 ] || rm sticky/own$n d$n/labelled$n
    done
    setfacl -k d1; echo plain > d1/plain; mkdir d1/sub; setfacl -m u:5004:r d2/file; setfacl -dm g:5005:x d3; touch d3/new
    chmod g-s d4; touch d4/new; chgrp 5001 d5/file; cp -a d2 copy; chmod 500 d6
    exec 2>&1; set +e
    rm -f sticky/theirs; mv sticky/theirs mine; mv sticky/own2 sticky/theirs; touch closed/new d6/new; chmod 600 sticky/theirs
    setfacl -m u:5001:rwx closed; chgrp 5003 d2/file; true";
const LIST: &str = r"
    export LC_ALL=C; find . -type d -printf '%p %m %U %G\n' -o -printf '%p %y %m %U %G %s\n' | sort
    find . ! -type l | sort | xargs getfattr -d -m 'user|posix_acl' -e hex; find . -type f | sort | xargs cat";
/// The requests of synchronous changes.
const SYNCHRONOUS: [&str; 8] =
    ["create", "mkdir", "symlink", "unlink", "remove_name", "rename", "setattr", "setxattr"];

fn synchronous(rig: &Rig) -> f64 {
    rig.requests().iter().filter(|(op, _)| SYNCHRONOUS.contains(&op.as_str())).map(|(_, count)| count).sum()
}

fn work_is_queued_and_matches_a_local_directory(rig: &Rig, writer: &Path, mode: &str) {
    let [ours, theirs, local] =
        [writer, &rig.cluster.mount(), &rig.cluster.local("")].map(|top| top.join(format!("teams/{mode}")));
    // Setting its quota has withheld the grants of this tree.
    rig.wait_for_grants(&writer.join("teams"));
    for dir in [&ours, &local] {
        fs::create_dir_all(dir).unwrap();
        sh(dir, SETUP);
    }
    let before = synchronous(rig);
    let errors = rig.queueing(|| sh(&ours, &format!("{MEMBER} '{WORK}'")));
    let requests = synchronous(rig) - before;
    assert!(requests < 40.0, "{mode}: {requests} of over 150 changes were not queued: {:?}", rig.requests());
    assert_eq!(errors, sh(&local, &format!("{MEMBER} '{WORK}'")));
    assert_eq!(errors.lines().count(), 8, "{errors}");
    let expected = sh(&local, LIST);
    assert_eq!(sh(&ours, LIST), expected, "from the writer's cache");
    assert_eq!(sh(&theirs, LIST), expected, "from the master");
}

/// Two clients fill one quota at once, each in its own directory.
fn inode_limit_is_exact(rig: &Rig, writers: [&Path; 2]) {
    const ROOM: usize = 600;
    let top = rig.cluster.path("exact");
    sh(&rig.cluster.mount(), "mkdir exact; mkdir exact/{0,1}");
    rig.dfs(&["quota", "set"], &top, &["--inodes", &(ROOM + 2).to_string()]);
    let fill = |nth: usize| {
        let dir = writers[nth].join(format!("exact/{nth}"));
        let create = |file: usize| put(&dir.join(file.to_string()), &pattern(file, 100));
        let (created, error) =
            (0..).map(|file| errno(create(file))).enumerate().find(|(_, error)| *error != 0).unwrap();
        assert_eq!(error, libc::EDQUOT);
        sync_dir(&dir).unwrap();
        created
    };
    writers.iter().for_each(|writer| rig.wait_for_grants(writer));
    let created = rig.queueing(|| {
        thread::scope(|scope| [0, 1].map(|nth| scope.spawn(move || fill(nth))).map(|it| it.join().unwrap()))
    });
    assert_eq!(created[0] + created[1], ROOM, "{created:?}");
    for (nth, created) in created.into_iter().enumerate() {
        assert_eq!(fs::read_dir(top.join(nth.to_string())).unwrap().count(), created);
        (0..created).for_each(|file| {
            assert!(fs::read(top.join(format!("{nth}/{file}"))).unwrap() == pattern(file, 100))
        });
    }
}

fn snapshot_is_cached_until_it_is_deleted(rig: &Rig, reader: &Path, name: &str) {
    let (live, snapshot) = (rig.cluster.path(name), reader.join(name).join(".snapshots/kept"));
    rig.dfs(&["snapshot", "create"], &live, &["kept"]);
    let (expected, before) = (sh(&live, LIST), rig.count("lookup") + rig.count("readdir"));
    assert_eq!(sh(&snapshot, LIST), expected);
    assert!(rig.count("lookup") + rig.count("readdir") - before < 20.0, "{:?}", rig.requests());
    let held = fs::File::open(snapshot.join("d2")).unwrap();
    rig.dfs(&["snapshot", "delete"], &live, &["kept"]);
    assert!(!snapshot.join("d2/file").exists());
    assert!(rustix::fs::statat(&held, "file", rustix::fs::AtFlags::empty()).is_err());
}

/// The directory has more entries than a client caches from a listing.
#[test]
#[ignore = "takes a minute; scripts/test-long.sh runs it"]
fn large_directory_is_changed_in_batches() {
    const ENTRIES: usize = 23_000;
    let rig = &Rig::up(&[]);
    let mount = rig.mount("creator", "tcp");
    let writer = mount.root();
    let before = synchronous(rig);
    fs::create_dir(writer.join("large")).unwrap();
    (0..ENTRIES).for_each(|nth| symlink("target", writer.join(format!("large/{nth}"))).unwrap());
    sync_dir(&writer.join("large")).unwrap();
    assert_eq!(fs::read_dir(writer.join("large")).unwrap().count(), ENTRIES);
    end(mount);
    let mount = rig.mount("remover", "tcp");
    let remover = mount.root();
    let (created, before) = (synchronous(rig) - before, synchronous(rig));
    sh(remover, "rm -r large");
    assert!(!rig.cluster.path("large").exists());
    assert!(created < 1000.0 && synchronous(rig) - before < 200.0, "{:?}", rig.requests());
}

#[test]
fn changes_are_queued_in_team_directories() {
    let rig = Rig::up(&[]);
    _ = rig.cluster.dfs(&["quota", "set", "--user", "5001", "--bytes", "2G", "--inodes", "200000"]);
    sh(&rig.cluster.mount(), "mkdir teams");
    rig.dfs(&["quota", "set"], &rig.cluster.path("teams"), &["--bytes", "1G", "--inodes", "100000"]);
    let modes = ["nowritebehind", "writebehind"].map(|mode| (mode, rig.mount(mode, &format!("tcp,{mode}"))));
    let writers = [modes[0].1.root(), modes[1].1.root()];
    for (mode, writer) in &modes {
        work_is_queued_and_matches_a_local_directory(&rig, writer.root(), mode);
    }
    inode_limit_is_exact(&rig, writers);
    snapshot_is_cached_until_it_is_deleted(&rig, writers[0], "teams/writebehind");
    rig.fsck();
}
