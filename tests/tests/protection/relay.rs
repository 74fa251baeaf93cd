//! Users without a credential run commands through a secure mount, with exactly their own rights.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use dfs_proto::admin::FileInfo;
use dfs_proto::conn::{Hello, LeaderDial, MasterList, Masters, Role};
use dfs_proto::ids::Ino;
use dfs_proto::meta::Creds;
use dfs_proto::protect::{CreateSnapshot, ListSnapshots, ListTrash, RestoreTrash, ShowUsage, Undelete};
use dfs_proto::relay::Relayed;
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

#[test]
fn user_without_a_credential_undoes_rm_and_uses_snapshots_across_a_failover() {
    let cluster = Cluster::production(&[]);
    let shell = Shell::new(&cluster);
    shell.run(
        r#"install -d -o 5001 -g 5001 -m 700 ann; install -d -o 5002 -g 5002 bob; install -d -g 5003 -m 750 team
        put team/plan secret; dfs quota set ann --bytes 40M; dfs quota set --user 5001 --inodes 9000
        as 5001 bash -ec 'cd ann; mkdir many; cd many; seq -f "%0200g" 1200 | xargs touch; cd ..; echo thesis > f; rm -r f many'
        as 5001 dfs trash restore ann/f; as 5001 dfs trash restore ann/many; is thesis cat ann/f; is 1200 bash -c 'ls ann/many | wc -l'
        as 5001 dfs snapshot create ann one; as 5001 dfs clone ann/.snapshots/one/f ann/g; as 5001 dfs clone ann/f ann/h
        is 5001 stat -c %u ann/g; says 'goal' as 5001 dfs file info ann/f; says ann as 5001 dfs du ann
        says '40.0 MiB' as 5001 dfs quota show ann; source=$(findmnt -no SOURCE -T .); (cd /; says 9000 as 5001 dfs --master "$source" quota show --user 5001)
        says 'uid 5001@' dfs --master "$source" events

        fails 'only root' as 5001 dfs quota set ann --bytes 1G
        fails 'only the owner' as 5001 dfs snapshot create bob mine
        as 5001 rm ann/h; says 'nothing of yours' as 5002 dfs trash list ann
        fails 'ermission denied' as 5002 dfs clone team/plan bob/plan
        PATH=$LOCAL/public:$PATH setpriv --reuid 5002 --regid 5002 --groups 5003 dfs clone team/plan bob/plan; is secret cat bob/plan
        fails 'requires a credential' as 5001 dfs --master "$source" status

        # Only the kernel knows that a bind mount is read-only, and where it begins.
        mkdir "$LOCAL/view"; as 5001 rm ann/g
        export -f as says fails exits
        unshare -m bash -ec 'mount --bind ann "$LOCAL/view"; mount -o remount,bind,ro "$LOCAL/view"
          says view/g as 5001 dfs trash list "$LOCAL/view"; fails read-only as 5001 dfs trash restore "$LOCAL/view/g"'"#,
    );
    cluster.dev("kill", &[&cluster.leader()]);
    shell.run("as 5001 dfs trash restore ann/g; as 5001 dfs snapshot restore ann one; test ! -e ann/g");
    shell.fsck();
}

#[test]
fn messages_lead_a_user_without_a_credential_to_the_cause() {
    let cluster = Cluster::production(&[]);
    Shell::new(&cluster).run(
        r#"install -d -o 5001 -g 5001 ann; mkdir -m 777 small roomy; install -d -g 5003 -m 2777 team
        export DFS_MASTER=$(findmnt -no SOURCE -T .)
        shown() { as 5001 dfs --json quota show "$@" | jq -r '[.quotas[] | "\(.type):\(.name):\(.full)"] | join(" ")'; }
        (cd /; says 'have no quota' as 5001 dfs quota show)
        admin() { dfs quota set "$@" >/dev/null; }
        admin --user 5001 --bytes 4M; admin --group 5001 --inodes 100; admin --user 5002 --inodes 0; admin --group 5003 --inodes 1
        admin small --inodes 1; admin roomy --bytes 1G
        fails 'quota exceeded' as 5001 dd if=/dev/zero of=ann/f bs=1M count=10 conv=fsync
        own='user:5001:true group:5001:false'
        is "directory:/ann:false $own" shown ann; is "directory:/ann:false $own" shown ann/f
        (cd ann; is "directory:/ann:false $own" shown); (cd /; is "$own" shown)
        is '["/ann","5001","5001"]' json '[.quotas[].name]' quota show ann
        as 5001 touch small/a; fails 'quota exceeded' as 5001 touch small/b
        (cd /; is "$own directory:/small:true" shown); (cd small; is "directory:/small:true $own" shown)
        fails 'quota exceeded' as 5001 touch team/a; says 'whether the group of team has a quota' as 5001 dfs quota show team
        fails 'No such file' as 5001 dfs quota show ann/absent; exits 2 required dfs quota remove

        for command in status 'master list'; do fails 'ask an administrator' as 5001 dfs $command; done
        exits 2 'ask an administrator' as 5001 dfs damaged ann
        [[ $(as 5001 dfs status 2>&1 || true) != *join* ]]
        fails 'dfs join' dfs --credential none status
        for command in sync cache warm du 'quota show' 'file info' 'goal show'; do fails 'not on a dfs mount' as 5001 dfs $command /tmp; done
        fails 'No such file' as 5001 dfs file info /tmp/absent/file"#,
    );
}

#[test]
fn relayed_request_cannot_name_what_its_user_cannot_reach() {
    let cluster = Cluster::production(&[]);
    Shell::new(&cluster).run(
        "mkdir -p top/{private/open,public} outside; chmod 700 top/private; chown 5001 top/public top/private/open outside
        for dir in top/private/open top/public outside; do put $dir/f data; put $dir/gone data; chown 5001 $dir/gone; done
        put top/private/linked data; ln top/private/linked top/public/linked; dfs snapshot create top s",
    );
    let ino = |path: &str| Ino(cluster.path(path).metadata().unwrap().ino());
    let gone = ["top/private/open", "top/public", "outside"].map(|dir| ino(&format!("{dir}/gone")));
    Shell::new(&cluster).run("rm top/private/open/gone top/public/gone outside/gone; sync .");
    // An admin mount must not lend its rights.
    let keyring = dfs_auth::keyring(Some(&cluster.admin_credential()), "".as_ref()).unwrap();
    let masters = Masters::new(MasterList::parse(cluster.dev("addr", &[]).trim()).unwrap());
    let hello = |uid, top| Hello {
        user: Some(Creds { uid, gid: uid, groups: Some(Vec::new()) }),
        relayed: Some(Relayed { top, read_only: false }),
        ..Hello::new(Role::Tool, "test", None).with_keyring(&keyring)
    };
    let (user, confined_root, root) = (hello(5001, ino("top")), hello(0, ino("top")), hello(0, Ino::ROOT));

    for (path, of_user, of_root) in [
        ("top/public/f", Ok(()), Ok(())),
        ("top/private/linked", Ok(()), Ok(())),
        ("top/private/open/f", Err(Status::Access), Ok(())),
        ("outside/f", Err(Status::NotFound), Err(Status::NotFound)),
    ] {
        for (hello, expected) in [(&user, of_user), (&confined_root, of_root)] {
            let ino = ino(path);
            assert_eq!(
                call(&masters, hello, &FileInfo { ino, from: ChunkIndex(0) }).map(drop),
                expected,
                "{path}"
            );
            assert_eq!(call(&masters, hello, &ShowUsage::exact(ino, None)).map(drop), expected, "{path}");
        }
    }
    let hidden = ino("top/private/open");
    assert_eq!(
        call(&masters, &user, &CreateSnapshot { root: hidden, name: None, token: 1 }).map(drop),
        Err(Status::Access)
    );
    assert_eq!(
        call(&masters, &user, &ListTrash { dir: hidden, rest: Vec::new(), from: 0 }).map(drop),
        Err(Status::Access)
    );
    let snapshots = call(&masters, &user, &ListSnapshots { dir: ino("top"), recursive: false, from: 0 })
        .unwrap()
        .snapshots;
    let saved = |path| Ino(snapshots[0].ino.0 - ino("top").0 + ino(path).0);
    let info = |path| call(&masters, &user, &FileInfo { ino: saved(path), from: ChunkIndex(0) }).map(drop);
    assert_eq!(["top/public/f", "top/private/open/f"].map(info), [Ok(()), Err(Status::Access)]);

    let trash =
        call(&masters, &root, &ListTrash { dir: Ino::ROOT, rest: Vec::new(), from: 0 }).unwrap().entries;
    let undelete = |gone: Ino| {
        let id = trash.iter().find(|entry| entry.ino == gone).unwrap().id;
        Undelete { id, ino: gone, parent: ino("top/public"), name: format!("back-{id}").into_bytes().into() }
    };
    let restored = call(&masters, &user, &RestoreTrash { entries: gone.map(undelete).into() }).unwrap();
    assert_eq!(restored.results, [Status::NotFound, Status::Ok, Status::NotFound]);
}

fn call<R: Request>(masters: &Masters, hello: &Hello, request: &R) -> Result<R::Reply, Status> {
    const LIMIT: Duration = Duration::from_secs(30);
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let (conn, _) = masters.connect(&LeaderDial::calls_only(hello.clone(), LIMIT)).await.unwrap();
        conn.call(request, LIMIT).await.map(|reply| reply.body).map_err(|error| error.status())
    })
}
