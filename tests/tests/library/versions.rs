//! Data versions, and the publish and the removal that depend on one.

use std::os::unix::fs::FileExt;

use dfs_client::fs::Condition;
use dfs_tests::cluster::{Cluster, sh};
use libc::{EACCES, EISDIR, ESTALE};

use crate::{as_user, connect, errno, only_if, put, staged};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_notice_every_change_of_the_contents() {
    let cluster = Cluster::up(&[]);
    let (fs, mount) = (connect(&cluster).await, cluster.mount());
    sh(&mount, "mkdir d; printf other > d/source");
    // A burst of creations gets a directory grant, under which the mount queues its changes.
    for prelude in ["true", "touch a b c e; rm a b c e"] {
        for change in [
            "printf x | dd of=f conv=notrunc status=none",
            "truncate -s 1 f; truncate -s 5 f",
            "fallocate -p -o 1 -l 2 f",
            "cp source f",
            "exec 3<>f; printf x >&3; touch -r time f",
        ] {
            let old = put(&fs, "d/f", "first").await.unwrap();
            sh(&mount, &format!("cd d; touch -r f time; {prelude}; {change}; touch -r time f"));
            let new = fs.metadata("d/f").await.unwrap();
            assert_eq!(
                (new.ino(), new.len(), new.modified()),
                (old.ino(), old.len(), old.modified()),
                "{change}"
            );
            assert_ne!(new.data_version(), old.data_version(), "{prelude}; {change}");
            assert_eq!(errno(fs.remove_file_if_unchanged("d/f", &old).await), ESTALE);
            let file = staged(&fs, "d/f", "").await.unwrap();
            assert_eq!(errno(file.publish(&only_if(Condition::Unchanged(old))).await), ESTALE);
            file.publish(&only_if(Condition::Unchanged(new))).await.unwrap();
        }
    }

    let old = put(&fs, "f", "first").await.unwrap();
    sh(&mount, "touch f; chmod 600 f; setfattr -n user.a -v 1 f; mv f g; ln -s g link; ln -s g link2");
    let touched = fs.metadata("g").await.unwrap();
    assert!(touched.has_contents_of(old.modified()) && !touched.has_contents_of(touched.modified()));
    assert_eq!(sh(&mount, "stat -c %t:%T g").trim(), "0:0");
    assert_eq!(errno(as_user(&fs, 7).remove_file_if_unchanged("g", &touched).await), EACCES);
    for (path, expected) in [("f", ESTALE), ("d/source", ESTALE), ("d", ESTALE), ("g/", EISDIR), ("link", 0)]
    {
        assert_eq!(errno(fs.remove_file_if_unchanged(path, &touched).await), expected, "{path}");
    }

    // The write is still in the mount's buffer.
    let open = std::fs::File::options().write(true).open(cluster.path("g")).unwrap();
    open.write_all_at(b"x", 0).unwrap();
    for path in ["link2", "g"] {
        assert_eq!(errno(fs.remove_file_if_unchanged(path, &touched).await), ESTALE);
    }
    drop(open);
    fs.remove_file_if_unchanged("link2", &fs.symlink_metadata("link2").await.unwrap()).await.unwrap();
    fs.remove_file_if_unchanged("g", &fs.metadata("g").await.unwrap()).await.unwrap();
    assert_eq!(sh(&mount, "ls").trim(), "d");
    _ = cluster.dfs(&["trash", "restore", cluster.path("g").to_str().unwrap()]);
    assert_eq!(fs.read("g").await.unwrap(), b"xirst");
    fs.close().await.unwrap();
}
