//! Path resolution, permissions and errors, compared with a local directory.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dfs_client::fs::{Filesystem, OpenOptions};
use dfs_proto::acl::{self, Acl, Named};
use dfs_tests::cluster::{Cluster, sh};
use rustix::fs::{XattrFlags, setxattr};

use crate::connect;
use crate::oracle::{Call, Op, User, compare, tree};

const ROOT: User = User { uid: 0, gid: 0, groups: &[] };
const OWNER: User = User { uid: 1000, gid: 1000, groups: &[60] };
const MEMBER: User = User { uid: 1001, gid: 1001, groups: &[7, 50] };
const STRANGER: User = User { uid: 1002, gid: 1002, groups: &[] };

/// A directory of the cluster, as the library's root, and its local twin.
struct Twins {
    fs: Filesystem,
    mounted: PathBuf,
    local: PathBuf,
}

impl Twins {
    async fn new(cluster: &Cluster, fs: &Filesystem, name: &str, setup: &[Call]) -> Twins {
        fs.create_dir(name).await.unwrap();
        std::fs::create_dir(cluster.local(name)).unwrap();
        let fs = fs.with_root(name).await.unwrap();
        let twins = Twins { fs, mounted: cluster.path(name), local: cluster.local(name) };
        twins.compare(ROOT, setup).await;
        twins
    }

    async fn compare(&self, user: User, calls: &[Call]) {
        compare(&self.fs, &self.local, user, calls).await;
    }

    fn assert_same_tree(&self) {
        assert_eq!(tree(&self.mounted), tree(&self.local));
    }
}

fn each(op: &Op, paths: &[PathBuf]) -> Vec<Call> {
    paths.iter().map(|path| (op.clone(), path.clone())).collect()
}

fn split(paths: &str) -> Vec<PathBuf> {
    paths.split_whitespace().map(PathBuf::from).collect()
}

fn queries(paths: &[PathBuf]) -> Vec<Call> {
    [Op::Stat, Op::Lstat, Op::Exists, Op::ReadLink, Op::List].iter().flat_map(|op| each(op, paths)).collect()
}

/// Returns a batch of calls for each kind of change.
fn changes(paths: &[PathBuf], file: &str) -> Vec<Vec<Call>> {
    let single = [
        Op::Write,
        Op::Append,
        Op::CreateNew,
        Op::Truncate,
        Op::Mkdir,
        Op::MkdirAll,
        Op::Unlink,
        Op::Rmdir,
        Op::Chmod(0o2751),
        Op::Chown(None, Some(60)),
        Op::Symlink("target".into()),
        Op::Link(file.into()),
    ];
    let mut batches: Vec<_> = single.iter().map(|op| each(op, paths)).collect();
    let sources =
        || paths.iter().enumerate().map(|(n, path)| (path.clone(), PathBuf::from(format!("new{n}"))));
    batches.push(sources().map(|(path, new)| (Op::Link(path), new)).collect());
    let there_and_back =
        |(path, new): (PathBuf, PathBuf)| [(Op::Rename(path.clone()), new.clone()), (Op::Rename(new), path)];
    // With a missing source and an overlong target, POSIX allows either error.
    let short = sources().filter(|(path, _)| path.as_os_str().len() != 256);
    batches.push(short.flat_map(there_and_back).collect());
    for create in [Op::CreateNew, Op::Mkdir] {
        let onto = |(path, new): (PathBuf, PathBuf)| [(create.clone(), new.clone()), (Op::Rename(new), path)];
        batches.push(sources().flat_map(onto).collect());
    }
    batches
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn paths_resolve_and_fail_as_in_a_local_directory() {
    let cluster = Cluster::shared();
    let fs = connect(&cluster).await;
    let mut setup = each(&Op::MkdirAll, &split("d/sub/deep empty"));
    setup.extend(each(&Op::Write, &split("f d/f d/sub/f")));
    let links = "lf=f ld=d lslash=d/ lfslash=f/ deep=d/sub/deep d/abs=/f d/top=/ up=../../.. dangling=new lost=none/x loop=loop";
    let links = links.split(' ').map(|link| link.split_once('=').unwrap());
    setup.extend(links.map(|(link, target)| (Op::Symlink(target.into()), link.into())));
    let mut paths = split(
        "f/ f/. f/.. f/x none/ none/x none/.. x/y/../z/. lf/ ld/ ld/. lslash/f lfslash dangling/ lost loop/ loop/x deep/../f
         d/abs d/top/d/top/f up/f up/../up/d/f ../f //d///sub/./f d/sub/deep/. d/sub/deep/.. empty// lf lslash ld dangling
         loop none d/sub/ d f d/top/ . .. /",
    );
    let odd: [&[u8]; 7] =
        [b"", b"a\0b", b"\xff\n \\", &[b'n'; 255], &[b'n'; 256], &[b'/'; 4095], &[b'/'; 4096]];
    paths.extend(odd.map(|bytes| PathBuf::from(OsStr::from_bytes(bytes))));

    let twins = Twins::new(&cluster, &fs, "queries", &setup).await;
    let link = |n: u32| (Op::Symlink(format!("chain{}", n + 1).into()), format!("chain{n}").into());
    twins.compare(ROOT, &(0..41).map(link).chain([(Op::Write, "chain41".into())]).collect::<Vec<_>>()).await;
    let chained = [paths.clone(), split("chain0 chain1")].concat();
    twins.compare(ROOT, &[queries(&chained), each(&Op::Read, &chained)].concat()).await;

    let mut batches = changes(&paths, "f");
    // Only paths that do not lead through the tree that they remove: std's result for those depends on the order of entries.
    batches.push(each(&Op::RemoveAll, &split("f none f/ lf up d/sub/deep/. d/sub/ ld/ d loop /")));
    for (n, batch) in batches.iter().enumerate() {
        let twins = Twins::new(&cluster, &fs, &format!("changes{n}"), &setup).await;
        twins.compare(ROOT, batch).await;
        twins.assert_same_tree();
    }
    fs.close().await.unwrap();
}

/// Returns the calls that create entries of `OWNER` and group 50 with various modes, and the paths to try.
fn permission_fixture() -> (Vec<Call>, Vec<PathBuf>) {
    let (mut setup, mut paths) = (vec![(Op::Chmod(0o777), "/".into())], Vec::new());
    let mut add = |create: Op, path: &str, mode: u32| {
        setup.extend(
            [create, Op::Chown(Some(OWNER.uid), Some(50)), Op::Chmod(mode)].map(|op| (op, path.into())),
        );
    };
    for (dir, mode) in
        [("private", 0o700), ("group", 0o2774), ("blind", 0o701), ("sticky", 0o1777), ("acl", 0o750)]
    {
        add(Op::Mkdir, dir, mode);
        add(Op::Write, &format!("{dir}/f"), 0o666);
        paths.extend(["none", ".", "../f666", "f", ""].map(|name| Path::new(dir).join(name)));
    }
    for mode in [0o666, 0o640, 0o606, 0o6777, 0o2766] {
        let name = format!("f{mode:o}");
        add(Op::Write, &name, mode);
        paths.push(name.into());
    }
    (setup, paths)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn permissions_match_a_local_directory() {
    let cluster = Cluster::shared();
    let fs = connect(&cluster).await;
    let (setup, paths) = permission_fixture();
    let (users, groups) = (vec![Named { id: STRANGER.uid, rights: 7 }], vec![Named { id: 7, rights: 1 }]);
    let list = Acl { owner: 7, users, group: 0, groups, mask: Some(5), other: 4 }.to_value();
    let restricts_links = std::fs::read_to_string("/proc/sys/fs/protected_hardlinks").unwrap().trim() == "1";
    let files: Vec<_> =
        paths.iter().filter(|path| path.file_name().unwrap().as_bytes()[0] == b'f').cloned().collect();
    let mut batches = changes(&paths, "f666");
    batches.insert(0, [queries(&paths), each(&Op::Read, &files)].concat());
    batches.retain(|batch| restricts_links || !matches!(batch[0].0, Op::Link(_)));
    for (n, batch) in batches.iter().enumerate() {
        let twins = Twins::new(&cluster, &fs, &format!("batch{n}"), &setup).await;
        for root in [&twins.mounted, &twins.local] {
            setxattr(root.join("acl"), acl::ACCESS, &list, XattrFlags::empty()).unwrap();
        }
        for user in [STRANGER, MEMBER, OWNER] {
            twins.compare(user, batch).await;
        }
        twins.assert_same_tree();
    }
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn errors_name_the_call_and_inode_flags_apply() {
    let cluster = Cluster::shared();
    let fs = connect(&cluster).await;
    let error = fs.open("/a\n/b").await.unwrap_err();
    assert_eq!((error.errno(), error.path()), (libc::ENOENT, Some(Path::new("/a\n/b"))));
    let error = std::io::Error::from(error);
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert_eq!(error.to_string(), r#"cannot open "/a\n/b": no such file or directory"#);
    let error = fs.rename("a", "b").await.unwrap_err();
    assert_eq!(error.to_string(), r#"cannot rename "a" to "b": no such file or directory"#);

    fs.write("f", b"\xff").await.unwrap();
    assert_eq!(fs.read_to_string("f").await.unwrap_err().kind(), ErrorKind::InvalidData);
    for bits in 0..64 {
        let [read, write, append, truncate, create, new] = [1, 2, 4, 8, 16, 32].map(|bit| bits & bit != 0);
        let (mut ours, mut theirs) = (OpenOptions::new(), std::fs::OpenOptions::new());
        ours.read(read).write(write).append(append).truncate(truncate).create(create).create_new(new);
        theirs.read(read).write(write).append(append).truncate(truncate).create(create).create_new(new);
        let expected = theirs.open(cluster.path("f")).err().map(|error| error.kind());
        assert_eq!(ours.open(&fs, "f").await.err().map(|error| error.kind()), expected, "{ours:?}");
    }

    let open = fs.create("f").await.unwrap();
    sh(&cluster.mount(), "chattr +a f");
    assert_eq!(open.write_at(b"x", 0).await.unwrap_err().errno(), libc::EPERM);
    assert_eq!(OpenOptions::new().write(true).open(&fs, "f").await.unwrap_err().errno(), libc::EPERM);
    assert_eq!(fs.create("f").await.unwrap_err().errno(), libc::EPERM);
    OpenOptions::new().append(true).open(&fs, "f").await.unwrap().write_all_at(b"x", 0).await.unwrap();

    fs.create_dir("gone").await.unwrap();
    let inside = fs.with_root("gone").await.unwrap();
    fs.remove_dir("gone").await.unwrap();
    assert_eq!(inside.create("f").await.unwrap_err().errno(), libc::ENOENT);
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn walking_handle_resolves_like_any_other_and_keeps_its_directories() {
    let cluster = Cluster::shared();
    let fs = connect(&cluster).await;
    sh(
        &cluster.mount(),
        "mkdir -p a/b/c a/bc z/c; touch a/b/c/f a/bc/f z/c/f; ln -s ../z a/out; ln -s /z a/b/abs; ln -s b/c a/in; ln -s . a/s",
    );
    let mut paths = split(
        "/a/b/c/f /a/b/c/ /a/b/ /a/b// /a/b//c/f /a/bc/f /a/b/c/../../bc/f /a/b/../../z/c/f /a/b/abs/c/f /a/out/c/f /a/out/../a/b
         /a/in/f /a/in/../c/f /a/in /a/b/c/f/x /a/none/x a/b/c/f a/b/.. /z/c/f /",
    );
    // The last two have as many symlinks as are allowed, and one more.
    paths.extend([20, 40, 41].map(|links| PathBuf::from(format!("/a/{}b/c", "s/".repeat(links)))));
    let find = async |fs: &Filesystem, path: &Path| {
        fs.metadata(path).await.map(|found| found.ino()).map_err(|error| error.errno())
    };
    for plain in [fs.clone(), fs.beneath(1), fs.beneath(2)] {
        let walking = plain.walking();
        for path in paths.iter().flat_map(|first| paths.iter().flat_map(move |second| [first, second])) {
            assert_eq!(find(&walking, path).await, find(&plain, path).await, "{}", path.display());
        }
    }

    let (walking, path) = (fs.walking(), Path::new("/a/b/c/f"));
    let found = find(&walking, path).await;
    sh(&cluster.mount(), "chmod 700 a");
    assert_eq!(find(&crate::as_user(&walking, 1000), path).await, Err(libc::EACCES));
    fs.rename("a", "moved").await.unwrap();
    assert_eq!((find(&walking, path).await, find(&fs, path).await), (found, Err(libc::ENOENT)));
}
