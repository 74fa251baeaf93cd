//! Times of access and of birth, on two mounts.

use dfs_tests::cluster::{Cluster, sh};

#[test]
fn with_relatime_the_first_read_after_a_change_moves_the_time_of_access() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again_with("relatime");
    let (plain, relative) = (cluster.mount(), second.0.clone());
    sh(&relative, "mkdir dir; echo a >file");
    let moves = |mount, name: &str, command: &str| {
        let look = |format: &str| {
            let [one, other] =
                [&plain, &relative].map(|mount| sh(mount, &format!("stat -c {format} {name}")));
            assert_eq!(one, other, "around {command}");
            one
        };
        let (accessed, changed) = (look("%x"), look("%y%z"));
        sh(mount, command);
        assert_eq!(look("%y%z"), changed, "{command}");
        look("%x") != accessed
    };
    assert!(!moves(&plain, "file", "cat file"));
    assert!(!moves(&relative, "file", ": <file"));
    assert!(!moves(&relative, "file", "dd if=file iflag=noatime status=none"));
    for (name, read) in
        [("file", "cat file"), ("file", "cat file"), ("file", "cp file copy"), ("dir", "ls dir")]
    {
        assert!(moves(&relative, name, read), "{read}");
        assert!(!moves(&relative, name, read), "{read} once more");
        // Its pages stay in the kernel.
        sh(&plain, &format!("chmod +x {name}"));
    }
}

#[test]
fn the_time_of_birth_is_an_attribute_that_nothing_changes_or_copies() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    let made = sh(&cluster.mount(), ": >file; stat --printf %.9X file");
    sh(&cluster.mount(), "echo a >>file; touch -d 2001-01-01 file; ! setfattr -n dfs.btime -v 1 file 2>&1");
    assert_eq!(sh(&second.0, "getfattr --only-values -n dfs.btime file"), made);
    assert_eq!(sh(&second.0, "getfattr -d -m - file"), "");
}
