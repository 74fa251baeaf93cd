//! Hidden directories, and the paths of inodes.

use std::path::Path;

use dfs_client::fs::{Filesystem, ReadDir};
use dfs_tests::cluster::{Cluster, sh};
use libc::{EACCES, EINVAL, ENOENT, ENOTEMPTY};

use crate::{as_user, connect, errno, put};

async fn names(mut listing: ReadDir) -> Vec<String> {
    let mut names = Vec::new();
    while let Some(entry) = listing.next_entry().await.unwrap() {
        names.push(entry.file_name().into_string().unwrap());
    }
    names.sort();
    names
}

/// Asserts that no call reaches the directory `dir`, or the file `key` in it.
async fn assert_hidden(fs: &Filesystem, dir: &str) {
    for path in [dir.to_owned(), format!("{dir}/key"), format!("{dir}/new"), format!("{dir}/../file")] {
        let errnos = [
            errno(fs.symlink_metadata(&path).await),
            errno(fs.open(&path).await),
            errno(fs.create(&path).await),
            errno(fs.read_dir(&path).await),
            errno(fs.with_root(&path).await),
            errno(fs.xattr(&path, "user.a").await),
            errno(fs.access(&path, 0).await),
            errno(fs.chown(&path, Some(1), None).await),
            errno(fs.rename(&path, "/stolen").await),
            errno(fs.rename("/empty", &path).await),
            errno(fs.hard_link(&path, "/stolen").await),
            errno(fs.remove_dir(&path).await),
            errno(fs.remove_dir_all(&path).await),
        ];
        assert_eq!(errnos, [EACCES; 13], "{path}");
        if !dir.contains(".snapshots") {
            let errnos = [
                errno(fs.create_new(&path).await),
                errno(fs.create_atomic(&path, 0o666).await),
                errno(fs.create_dir_all(&path).await),
                errno(fs.symlink("x", &path).await),
                errno(fs.hard_link("/top/file", &path).await),
                errno(fs.remove_file(&path).await),
            ];
            assert_eq!(errnos, [EACCES; 6], "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hidden_directory_is_unreachable() {
    let cluster = Cluster::up(&[]);
    let (all, mount) = (connect(&cluster).await, cluster.mount());
    sh(
        &mount,
        "mkdir -p top/state empty; echo secret > top/state/key; touch top/file; ln -s /top/state link",
    );
    _ = cluster.dfs(&["snapshot", "create", mount.to_str().unwrap(), "s"]);
    _ = cluster.dfs(&["snapshot", "create", cluster.path("top/state").to_str().unwrap(), "inner"]);
    // The unrestricted handle fills the cache that both share.
    let key = all.metadata("link/key").await.unwrap().ino();
    let fs = as_user(&all.hiding("top/state").await.unwrap(), 0).with_root("/").await.unwrap();
    assert_eq!(errno(all.hiding("/").await), EINVAL);

    assert_hidden(&fs, "top/state").await;
    assert_hidden(&fs, ".snapshots/s/top/state").await;
    for path in ["link", "link/key", "top/state/.snapshots/inner/key"] {
        assert_eq!(
            (errno(fs.read(path).await), errno(put(&fs, path, "x").await)),
            (EACCES, EACCES),
            "{path}"
        );
    }
    assert_eq!(errno(fs.path_of(key).await), EACCES);
    for dir in ["top", ".snapshots/s/top"] {
        assert_eq!(names(fs.read_dir(dir).await.unwrap()).await, ["file"]);
        assert_eq!(names(fs.read_dir_with_xattr(dir, "user.a").await.unwrap()).await, ["file"]);
    }
    all.rename("top/state", "top/renamed").await.unwrap();
    assert_hidden(&fs, "top/renamed").await;
    fs.rename("top", "moved").await.unwrap();
    assert_eq!(errno(fs.remove_dir_all("moved").await), ENOTEMPTY);
    assert_eq!(sh(&mount, "ls moved; cat moved/renamed/*"), "renamed\nsecret\n");

    // Paths of inodes.
    sh(&mount, "mkdir -p home/deep; touch outside; cd home; ln ../outside deep/f; touch $(seq -f n%g 600)");
    let home = all.with_root("home").await.unwrap();
    for path in ["/", "/deep", "/deep/f", "/n1", "/n600"] {
        assert_eq!(home.path_of(home.metadata(path).await.unwrap().ino()).await.unwrap(), Path::new(path));
    }
    let in_snapshot = all.metadata(".snapshots/s/top/file").await.unwrap().ino();
    assert_eq!(all.path_of(in_snapshot).await.unwrap(), Path::new("/.snapshots/s/top/file"));
    let file = home.metadata("deep/f").await.unwrap().ino();
    sh(&mount, "mv home/deep home/private; chmod 700 home/private");
    assert_eq!(home.path_of(file).await.unwrap(), Path::new("/private/f"));
    assert_eq!(errno(as_user(&home, 1000).path_of(file).await), EACCES);
    sh(&mount, "rm -r home/private outside");
    for ino in [file, key, in_snapshot, 0, 1, 1 << 40, u64::MAX] {
        assert_eq!(errno(home.path_of(ino).await), ENOENT, "{ino}");
    }
    all.close().await.unwrap();
}
