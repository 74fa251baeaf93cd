//! `read_dir_sorted`: keys, permissions, hidden directories, and the changes that a mount has not sent yet.

use std::io::Write;

use dfs_client::fs::{Filesystem, KeyRange};
use dfs_tests::cluster::{Cluster, sh};

use crate::{as_user, connect, errno};

async fn keys(fs: &Filesystem, path: &str, delimiter: &str) -> Vec<String> {
    let (mut range, mut keys) =
        (KeyRange { delimiter: delimiter.into(), limit: 2, ..KeyRange::default() }, Vec::new());
    loop {
        let page = fs.read_dir_sorted(path, &range).await.unwrap();
        keys.extend(page.entries.into_iter().map(|(key, _)| String::from_utf8(key).unwrap()));
        let Some(next) = page.next else { return keys };
        range.from = next;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_are_sorted_current_and_checked() {
    let cluster = Cluster::shared();
    let (fs, mount) = (connect(&cluster).await, cluster.mount());
    sh(&mount, "mkdir d; cd d; mkdir a a-1; touch a-2 a0 l.x; ln -s a l; setfattr -n user.a -v 1 a0");
    assert_eq!(keys(&fs, "d", "").await, ["a-1/", "a-2", "a/", "a0", "l", "l.x", "l/"]);
    assert_eq!(keys(&fs, "d", "-").await[..2], ["a-1/", "a/"]);
    assert_eq!(keys(&fs.hiding("d/a-1").await.unwrap(), "d", "-").await[..2], ["a-2", "a/"]);

    // The burst gets a directory grant, and the write stays in the mount's buffer.
    sh(&mount, "mkdir burst; cd burst; for n in $(seq 10 29); do echo data > $n; done");
    let mut open = std::fs::File::create(cluster.path("burst/open")).unwrap();
    open.write_all(b"buffered").unwrap();
    let all = KeyRange { limit: 100, xattr: Some("user.a".to_owned()), ..KeyRange::default() };
    let mut sizes = Vec::new();
    for (_, entry) in fs.read_dir_sorted("burst", &all).await.unwrap().entries {
        sizes.push(entry.metadata().await.unwrap().len());
    }
    assert_eq!(sizes, [&[5; 20][..], &[8]].concat());
    drop(open);

    let (user, one) = (as_user(&fs, 7), KeyRange { prefix: "a0".into(), ..all });
    assert_eq!(user.read_dir_sorted("d", &one).await.unwrap().entries[0].1.xattr(), Some(&b"1"[..]));
    sh(&mount, "chmod 744 d");
    let (_, entry) = user.read_dir_sorted("d", &one).await.unwrap().entries.remove(0);
    assert_eq!((entry.xattr(), errno(entry.metadata().await)), (None, libc::EACCES));
    sh(&mount, "chmod 711 d");
    assert_eq!(errno(user.read_dir_sorted("d", &one).await), libc::EACCES);
    assert_eq!(errno(fs.read_dir_sorted("d/a0", &one).await), libc::ENOTDIR);
    fs.close().await.unwrap();
}
