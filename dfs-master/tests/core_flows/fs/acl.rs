//! Access control lists in clients' requests and in the log.

use dfs_master::core::state::command::{Command, Record};
use dfs_master::core::state::ops::NsCommand;
use dfs_proto::acl::{ACCESS, Acl, DEFAULT, Named};
use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{
    Access, Create, Creds, FileKind, Getattr, Mkdir, Mknod, Name, NewMode, Open, Setxattr, SetxattrMode,
};
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, RO, RW};

fn name(name: &str) -> Name {
    name.as_bytes().to_vec().into()
}

/// Returns the request for mode 777 under a umask of 022.
fn mkdir(parent: Ino, of: &str) -> Mkdir {
    Mkdir { parent, name: name(of), mode: 0o755, umasked: 0o022, creds: Creds::default() }
}

fn set(cluster: &mut Cluster, client: Client, ino: Ino, list: &[u8], acl: &Acl) {
    let (name, value) = (Name::from(list), acl.to_value().into());
    let request = Setxattr { ino, name, value, mode: SetxattrMode::Any, creds: Creds::default() };
    cluster.call(client.conn, &request).unwrap();
}

/// Returns the mode in the last record.
fn logged(cluster: &Cluster) -> NewMode {
    match Record::decode(&cluster.entries.last().unwrap().data).unwrap().command {
        Command::Ns(NsCommand::Mkdir(op)) => op.mode,
        Command::Ns(NsCommand::Mknod(op)) => op.mode,
        Command::Create { create, .. } => create.mode,
        other => panic!("{other:?}"),
    }
}

#[test]
fn umask_is_logged_only_under_a_default_acl() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let dir = cluster.call(client.conn, &mkdir(Ino::ROOT, "d")).unwrap().attr;
    assert_eq!((dir.mode, logged(&cluster)), (0o755, NewMode::from(0o755)));

    let all = Acl { owner: 7, users: Vec::new(), group: 7, groups: Vec::new(), mask: None, other: 5 };
    set(&mut cluster, client, dir.ino, DEFAULT, &all);
    let inner = cluster.call(client.conn, &mkdir(dir.ino, "inner")).unwrap().attr;
    assert_eq!((inner.mode, logged(&cluster)), (0o775, NewMode::new(0o777, 0o022)));
    assert!(inner.xattrs, "it inherits the default ACL");
    let kind = FileKind::Fifo;
    let fifo = Mknod {
        parent: inner.ino,
        name: name("p"),
        kind,
        mode: 0o644,
        umasked: 0o022,
        rdev: 0,
        creds: Creds::default(),
    };
    assert_eq!(cluster.call(client.conn, &fifo).unwrap().mode, 0o664);
    let file = Create {
        parent: inner.ino,
        name: name("f"),
        mode: 0o600,
        umasked: 0o066,
        handle: Handle(1),
        access: RW,
        exclusive: true,
        truncate: false,
        creds: Creds::default(),
    };
    let file = cluster.call(client.conn, &file).unwrap().opened.attr;
    assert_eq!((file.mode, file.xattrs, logged(&cluster)), (0o664, false, NewMode::new(0o666, 0o066)));
}

#[test]
fn open_honours_named_acl_entries() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let ino = cluster.create(client, "f", 1).unwrap().opened.attr.ino;
    let named = |id, rights| vec![Named { id, rights }];
    let acl = Acl { owner: 6, users: named(10, 4), group: 0, groups: named(20, 6), mask: Some(6), other: 0 };
    set(&mut cluster, client, ino, ACCESS, &acl);
    let attr = cluster.call(client.conn, &Getattr { ino }).unwrap();
    assert_eq!((attr.mode, attr.xattrs), (0o660, true));
    let mut handle = 10;
    let mut open = |uid, groups: Option<&[u32]>, access: Access| {
        handle += 1;
        let creds = Creds { uid, gid: uid, groups: groups.map(<[u32]>::to_vec) };
        let request = Open { ino, handle: Handle(handle), access, truncate: false, creds };
        cluster.call(client.conn, &request).err()
    };
    assert_eq!(open(10, None, RO), None);
    assert_eq!(open(10, None, RW), Some(Status::Access));
    assert_eq!(open(11, None, RW), Some(Status::NeedGroups));
    assert_eq!(open(11, Some(&[20]), RW), None);
    assert_eq!(open(11, Some(&[21]), RO), Some(Status::Access));
}
