//! Authorization by role and by principal, against a real master and chunk server.

mod table;

use std::path::{Path, PathBuf};

use dfs_auth::MasterFiles;
use dfs_proto::admin::{Policy, Recover};
use dfs_proto::chunk::{CopyRange, CopySource, FreshLease, Range, ReadRequest, Stamp, Sync, SyncChunk};
use dfs_proto::conn::{Hello, Keyring, Role, Target};
use dfs_proto::control::Register;
use dfs_proto::frame::Outgoing;
use dfs_proto::ids::{BootId, LogIndex, OpId, OsBootId, ServerId, Term};
use dfs_proto::meta::{ChunkPlace, GetServers, Getattr, MapRead, MapWrite};
use dfs_proto::request::Op;
use dfs_proto::security::{Fingerprint, PrincipalRole};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, MasterMs};
use dfs_tests::cluster::{Cluster, sh};

use self::table::{Caller, Daemon, row};
use crate::protocol::{Peer, READ, READ_WRITE, hello, ino, load, message, resume, unique};

const ANNOUNCED: [Role; 4] = [Role::Master, Role::ChunkServer, Role::Client, Role::Tool];

/// The address of a daemon, and how to dial it.
struct Listener {
    daemon: Daemon,
    addr: String,
}

impl Listener {
    fn both(cluster: &Cluster) -> [Listener; 2] {
        [(Daemon::Master, "master"), (Daemon::Server, "cs1")]
            .map(|(daemon, member)| Listener { daemon, addr: cluster.addr_of(member) })
    }

    fn dial(&self, keyring: &Keyring, announced: Role) -> Result<Peer, String> {
        let target = if self.daemon == Daemon::Master { Target::Master } else { Target::ChunkServer };
        let hello = Hello::new(announced, "test peer", None).with_keyring(keyring).with_target(target);
        Peer::dial(&self.addr, &hello).map_err(|error| error.to_string())
    }

    /// Checks the handshake with every announced role, and every operation with those that are admitted.
    fn check(&self, caller: Caller, keyring: &Keyring) {
        let case = format!("{caller:?} at the {:?}", self.daemon);
        let mut peers = Vec::new();
        for announced in ANNOUNCED {
            let dialled = self.dial(keyring, announced);
            let is_admitted = caller.announces(self.daemon).contains(&announced);
            assert_eq!(dialled.is_ok(), is_admitted, "{case}, announced as {announced:?}: {dialled:?}");
            peers.extend(dialled.ok().map(|peer| (announced, peer)));
        }
        for &op in Op::ALL.iter().filter(|_| !peers.is_empty()).collect::<Vec<_>>() {
            let mut statuses = Vec::new();
            for (announced, peer) in &mut peers {
                // A joiner may send only a few requests, and some malformed requests end a connection.
                if caller == Caller::Joiner || peer.is_closed() {
                    *peer = self.dial(keyring, *announced).unwrap();
                }
                // An empty body fails to decode, so an operation that is allowed changes nothing.
                statuses
                    .push(peer.send(Outgoing::new(op)).map_or_else(|error| error.status(), |_| Status::Ok));
            }
            let (daemons, callers) = row(op);
            let is_served =
                statuses.iter().any(|status| ![Status::WrongRole, Status::UnknownOp].contains(status));
            let is_allowed = callers.contains(&caller);
            assert_eq!(
                is_served,
                is_allowed && daemons.contains(&self.daemon),
                "{op:?} by {case}: {statuses:?}"
            );
            assert!(
                is_allowed || statuses.iter().all(|status| *status == Status::WrongRole),
                "{op:?} by {case}"
            );
        }
    }
}

#[test]
fn every_operation_is_served_only_to_its_roles() {
    let cluster = Cluster::secure(&["--servers", "1", "--replicas", "1"]);
    let credential = |role: PrincipalRole| match role {
        PrincipalRole::Master => MasterFiles::new(&cluster.master_dir()).credential(),
        _ => cluster.join(&format!("a-{role}"), &["--role", role.name()]),
    };
    let mut callers: Vec<_> = PrincipalRole::ALL
        .map(|role| (Caller::Principal(role), Keyring::fixed(load(&credential(role))).unwrap()))
        .into();
    let authority = Fingerprint::of(&load(&cluster.admin_credential()).root.0);
    callers.push((Caller::Joiner, Keyring::joiner(authority).unwrap()));
    for listener in Listener::both(&cluster) {
        callers.iter().for_each(|(caller, keyring)| listener.check(*caller, keyring));
        for announced in ANNOUNCED {
            assert!(
                listener.dial(&Keyring::default(), announced).is_err(),
                "{announced:?} without a credential"
            );
        }
    }
    assert_eq!(sh(&cluster.mount(), "echo intact > file; sync file; cat file"), "intact\n");
}

#[test]
fn plaintext_peers_of_a_mixed_cluster_cannot_manage_credentials() {
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    _ = cluster.dfs(&["secure", "begin", "--data", &cluster.master_dir().display().to_string()]);
    cluster.wait_for("the mixed mode", |status| status["security"]["mode"] == "mixed");
    for listener in Listener::both(&cluster) {
        listener.check(Caller::Plaintext, &Keyring::default());
    }
}

#[test]
fn principal_cannot_act_as_another() {
    let cluster = Cluster::secure(&["--servers", "1", "--replicas", "1"]);
    let clients = ["one", "other"].map(|name| cluster.join(name, &["--role", "client"]));
    monitor_changes_nothing(&cluster);
    session_belongs_to_its_principal(&cluster, &clients);
    capability_belongs_to_its_principal(&cluster, &clients);
    server_id_belongs_to_its_principal(&cluster);
}

fn monitor_changes_nothing(cluster: &Cluster) {
    let monitor = Peer::master(cluster, Role::Tool, &cluster.join("monitor", &["--role", "monitor"]));
    let admin = Peer::master(cluster, Role::Tool, &cluster.admin_credential());
    let before = monitor.call(&Policy::default()).unwrap().set;
    let change = Policy { max_replicas: Some(7), ..Policy::default() };
    assert_eq!(monitor.status(&message(&change)), Status::WrongRole);
    assert_eq!(admin.call(&Policy::default()).unwrap().set, before);
    assert_eq!(admin.call(&change).unwrap().set.max_replicas, Some(7));

    let accept = Recover { accept: Some(monitor.call(&Recover { accept: None }).unwrap().last_index) };
    assert_eq!(monitor.status(&message(&accept)), Status::WrongRole);
    assert_ne!(admin.status(&message(&accept)), Status::WrongRole);
}

fn session_belongs_to_its_principal(cluster: &Cluster, [one, other]: &[PathBuf; 2]) {
    let owner = Peer::client(cluster, one);
    let (resume, getattr) = (resume(owner.session.unwrap()), message(&Getattr { ino: ino(cluster, "") }));
    for credential in [other, &cluster.admin_credential()] {
        let peer = Peer::master(cluster, Role::Client, credential);
        assert_eq!(peer.status(&message(&resume)), Status::NoSession);
        assert_eq!(peer.status(&getattr), Status::NoSession);
        assert_eq!(owner.status(&getattr), Status::Ok);
    }
    let mut again = Peer::master(cluster, Role::Client, one);
    again.call(&resume).unwrap();
    again.session = owner.session;
    assert_eq!(again.status(&getattr), Status::Ok);
}

/// A client with a capability to read the file `source`, and one to write a file of its own.
struct Holder {
    _session: Peer,
    server: Peer,
    source: ChunkPlace,
    own: ChunkPlace,
}

impl Holder {
    fn new(cluster: &Cluster, credential: &Path, file: &str) -> Holder {
        let (session, index) = (Peer::client(cluster, credential), ChunkIndex(0));
        let (source, own) = (ino(cluster, "source"), ino(cluster, file));
        session.open(source, READ).unwrap();
        session.open(own, READ_WRITE).unwrap();
        let hello = hello(Role::Client, credential).with_target(Target::DataPath);
        Holder {
            server: Peer::dial(&cluster.addr_of("cs1"), &hello).unwrap(),
            source: session
                .call(&MapRead { ino: source, first: index, count: 1, follow: None })
                .unwrap()
                .places
                .remove(0),
            own: session
                .call(&MapWrite { ino: own, index, failed: None, only: None, acked: None, since: None })
                .unwrap(),
            _session: session,
        }
    }
}

fn capability_belongs_to_its_principal(cluster: &Cluster, [one, other]: &[PathBuf; 2]) {
    sh(&cluster.mount(), "echo secret > source; echo ...... | tee one > other; sync source one other");
    let (one, other) = (Holder::new(cluster, one, "one"), Holder::new(cluster, other, "other"));
    let (server, range) = (one.source.members[0].server, Range { offset: 0, len: 6 });
    let read = |by: &Holder, op| {
        let request = ReadRequest {
            capability: one.source.capability_for(server),
            range,
            at_rest: false,
            is_of_lane: false,
        };
        by.server.send(request.to_message(op)).map_err(|error| error.status())
    };
    for op in [Op::Read, Op::ReadHashes, Op::DataMap] {
        assert_eq!(read(&other, op).err(), Some(Status::BadCapability), "{op:?}");
        assert_eq!(read(&one, op).err(), None, "{op:?}");
    }

    let capability = one.own.capability_for(server);
    let sync = Sync { chunks: vec![SyncChunk { capability, since: capability.version }] };
    assert_eq!(other.server.call(&sync).unwrap().results, [Status::BadCapability]);
    assert_eq!(one.server.call(&sync).unwrap().results, [Status::Ok]);

    let term = Stamp::from_words(&read(&one, Op::Read).unwrap().header.words).term;
    let copy = |from: &Holder, to: &Holder| {
        let (op, lease) = (OpId(unique()), FreshLease { term, granted: MasterMs(0) });
        let from = CopySource { server, capability: from.source.capability_for(server), offset: 0, lease };
        other.server.status(&message(&CopyRange {
            capability: to.own.capability_for(server),
            op,
            done: op,
            range,
            from,
        }))
    };
    assert_eq!(copy(&one, &other), Status::NoSource);
    assert_eq!(copy(&other, &one), Status::BadCapability);
    assert_eq!(sh(&cluster.mount(), "cat one other"), "......\n......\n");
    assert_eq!(copy(&other, &other), Status::Ok);
}

fn server_id_belongs_to_its_principal(cluster: &Cluster) {
    let credential = cluster.join("newcomer", &["--role", "chunkserver"]);
    // A running server's id is refused in an open cluster too.
    cluster.dev("stop", &["cs1"]);
    let admin = Peer::master(cluster, Role::Tool, &cluster.admin_credential());
    let before = admin.call(&GetServers { known: None }).unwrap().list;
    let generation = admin.call(&Recover { accept: None }).unwrap().generation;
    let register = |server| {
        let request = Register {
            cluster: None,
            generation,
            server,
            boot: BootId(unique()),
            os_boot: OsBootId(1),
            hb_ctr: 1_000,
            name: "newcomer".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            tcp: cluster.addr_of("cs1"),
            unix: None,
            labels: Vec::new(),
            disks: Vec::new(),
            max_term: Term(0),
            max_meta_index: LogIndex(0),
            max_chunk: None,
            previous: Default::default(),
            stopped_cleanly: false,
            revocations: Default::default(),
        };
        Peer::master(cluster, Role::ChunkServer, &credential).status(&message(&request))
    };
    assert_eq!(register(before[0].id), Status::Access);
    assert_eq!(admin.call(&GetServers { known: None }).unwrap().list, before);
    assert_eq!(register(ServerId(!before[0].id.0)), Status::Ok);
}
