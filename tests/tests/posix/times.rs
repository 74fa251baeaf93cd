//! Access and birth times, on two mounts.

use dfs_tests::cluster::{Cluster, sh};

#[test]
fn relatime_updates_atime_on_the_first_read_after_a_change() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again_with("relatime");
    let (plain, relative) = (cluster.mount(), second.0.clone());
    sh(&relative, "mkdir dir; echo a >file");
    let moves = |mount, name: &str, command: &str| {
        let stat = |format: &str| {
            let [one, other] =
                [&plain, &relative].map(|mount| sh(mount, &format!("stat -c {format} {name}")));
            assert_eq!(one, other, "around {command}");
            one
        };
        let (accessed, changed) = (stat("%x"), stat("%y%z"));
        sh(mount, command);
        assert_eq!(stat("%y%z"), changed, "{command}");
        stat("%x") != accessed
    };
    assert!(!moves(&plain, "file", "cat file"));
    assert!(!moves(&relative, "file", ": <file"));
    assert!(!moves(&relative, "file", "dd if=file iflag=noatime status=none"));
    for (name, read) in
        [("file", "cat file"), ("file", "cat file"), ("file", "cp file copy"), ("dir", "ls dir")]
    {
        assert!(moves(&relative, name, read), "{read}");
        assert!(!moves(&relative, name, read), "{read} once more");
        // A chmod leaves the file's pages in the kernel's cache.
        sh(&plain, &format!("chmod +x {name}"));
    }
}

#[test]
fn birth_time_is_an_immutable_unlisted_xattr() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let birth_time = sh(&cluster.mount(), ": >file; stat --printf %.9X file");
    sh(&cluster.mount(), "echo a >>file; touch -d 2001-01-01 file; ! setfattr -n dfs.btime -v 1 file 2>&1");
    assert_eq!(sh(&second.0, "getfattr --only-values -n dfs.btime file"), birth_time);
    assert_eq!(sh(&second.0, "getfattr -d -m - file"), "");
}
