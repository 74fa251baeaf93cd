//! A master that starts from an outdated copy of its log, and the effect on clients and servers.

use dfs_master::core::Input;
use dfs_proto::admin::Recover;
use dfs_proto::conn::Role;
use dfs_proto::ids::{LogIndex, SessionId, Term};
use dfs_proto::meta::{Getattr, ResumeSession};
use dfs_proto::status::Status;

use crate::cluster::{Cluster, resume_of};

/// Registers a server that has seen later records.
pub(crate) fn put_on_hold(cluster: &mut Cluster) {
    let mut register = cluster.servers[0].register();
    register.max_meta_index = LogIndex(1_000_000);
    let conn = cluster.connect(Role::ChunkServer);
    assert_eq!(cluster.call(conn, &register).unwrap_err(), Status::Behind);
}

#[test]
fn session_outlives_a_hold_of_any_length() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = cluster.written_file(client, "f");
    cluster.input(Input::Disconnected { conn: client.conn });
    cluster.clients.clear();
    put_on_hold(&mut cluster);
    let conn = cluster.connect(Role::Client);
    // Try the client's own session, and one that only a later log contains.
    for session in [client.session, SessionId(99)] {
        assert_eq!(cluster.call(conn, &resume_of(session)).unwrap_err(), Status::Hold);
    }
    cluster.run(100_000);
    let tool = cluster.connect(Role::Tool);
    let last = cluster.call(tool, &Recover { accept: None }).unwrap().last_index;
    cluster.call(tool, &Recover { accept: Some(last) }).unwrap();
    cluster.run(1_000);
    assert!(cluster.client().session > SessionId(99), "an id of the lost log may be reused");
    let client = cluster.resume(client, Vec::new());
    assert!(cluster.call(client.conn, &Getattr { ino: attr.ino }).is_ok());
    let conn = cluster.connect(Role::Client);
    assert_eq!(cluster.call(conn, &resume_of(SessionId(99))).unwrap_err(), Status::NoSession);
}

/// Clients can connect before the server that has seen later records.
#[test]
fn unknown_session_waits_until_servers_could_register() {
    let mut cluster = Cluster::new(1, 1);
    cluster.restart(0);
    cluster.rejoin_all();
    let conn = cluster.connect(Role::Client);
    let later = resume_of(SessionId(99));
    assert_eq!(cluster.call(conn, &later).unwrap_err(), Status::Hold);
    // A client that accepts stale data must open a recovery session instead.
    let recovery = ResumeSession { recover: true, ..later.clone() };
    assert_eq!(cluster.call(conn, &recovery).unwrap_err(), Status::NoSession);
    cluster.run(7_000);
    assert_eq!(cluster.call(conn, &later).unwrap_err(), Status::NoSession);
}

/// Two masters were started from copies of one directory, and both have led.
#[test]
fn master_started_from_a_copied_log_is_detected() {
    let restart = |cluster: &mut Cluster, skip: u64| {
        cluster.config.term_skip = skip;
        cluster.restart(0);
        for _ in 0..5 {
            cluster.client();
        }
    };
    // The other master starts in a lower or a higher term, also after its log has grown past the index that was seen.
    for skips in [&[2][..], &[9], &[2, 9]] {
        let mut cluster = Cluster::new(1, 1);
        let client = cluster.client();
        let copy = (cluster.entries.clone(), cluster.hard_state);
        restart(&mut cluster, 5);
        let seen = cluster.entries.last().unwrap().id();
        cluster.rejoin_all();
        // The log that the server has seen causes no hold, even after further restarts.
        (cluster.servers[0].max_term, cluster.servers[0].max_meta_index) = (seen.term, seen.index);
        restart(&mut cluster, 7);
        cluster.rejoin_all();
        assert!(cluster.core.hold().is_none());

        (cluster.entries, cluster.hard_state) = copy;
        skips.iter().for_each(|skip| restart(&mut cluster, *skip));
        assert!(cluster.entries.last().unwrap().index >= seen.index);
        let conn = cluster.connect(Role::Client);
        let resume = ResumeSession { seen_term: seen.term, ..resume_of(client.session) };
        assert!(cluster.call(conn, &resume).unwrap().tail_lost, "{skips:?}");
        assert_eq!(cluster.join(0), Err(Status::Behind), "{skips:?}");
    }
}

#[test]
fn checkpoint_does_not_hide_a_skipped_term() {
    let mut cluster = Cluster::with(1, 1, |config| config.term_skip = 3);
    let passed_over = Term(cluster.hard_state.term.0 + 1);
    cluster.restart_from_checkpoint();
    cluster.servers[0].max_term = passed_over;
    assert_eq!(cluster.join(0), Err(Status::Behind));
}

#[test]
fn term_covered_by_a_checkpoint_causes_no_hold() {
    let mut cluster = Cluster::with(1, 1, |config| (config.term_skip, config.checkpoint_records) = (3, 5));
    cluster.servers[0].max_term = cluster.entries.last().unwrap().term;
    assert!(cluster.servers[0].max_term > Term(3));
    for _ in 0..3 {
        cluster.restart(0);
        cluster.rejoin_all();
        cluster.run(1_000);
    }
    // Log a record after the last checkpoint.
    cluster.client();
    let (index, ..) = cluster.checkpoint.as_ref().unwrap();
    assert!(cluster.entries.iter().any(|entry| entry.index > *index));
    cluster.restart(0);
    cluster.rejoin_all();
    assert!(cluster.core.hold().is_none());
}

#[test]
fn server_that_registers_while_the_loss_is_accepted_starts_no_second_hold() {
    let mut cluster = Cluster::new(1, 1);
    put_on_hold(&mut cluster);
    let tool = cluster.connect(Role::Tool);
    let last = cluster.call(tool, &Recover { accept: None }).unwrap().last_index;
    cluster.log_held = true;
    cluster.start(tool, &Recover { accept: Some(last) });
    cluster.servers[0].max_meta_index = LogIndex(1_000_000);
    assert_eq!(cluster.join(0), Err(Status::Overloaded));
    cluster.log_held = false;
    cluster.write_log();
    assert_eq!((cluster.join(0), cluster.core.hold().is_none()), (Ok(()), true));
}
