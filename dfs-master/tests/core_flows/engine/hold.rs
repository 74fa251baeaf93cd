//! A master that was started from an old copy of its log, and what mounts and servers do meanwhile.

use dfs_master::core::Input;
use dfs_proto::admin::Recover;
use dfs_proto::conn::Role;
use dfs_proto::ids::{LogIndex, SessionId, Term};
use dfs_proto::meta::{Getattr, ResumeSession};
use dfs_proto::status::Status;

use crate::cluster::{Cluster, resume_of};

/// A server has heard of later records.
fn put_on_hold(cluster: &mut Cluster) {
    let mut register = cluster.servers[0].register();
    register.max_meta_index = LogIndex(1_000_000);
    let conn = cluster.connect(Role::ChunkServer);
    assert_eq!(cluster.ask(conn, &register).unwrap_err(), Status::Behind);
}

#[test]
fn a_session_outlives_a_hold_of_any_length() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = cluster.written_file(client, "f");
    cluster.input(Input::Disconnected { conn: client.conn });
    cluster.clients.clear();
    put_on_hold(&mut cluster);
    let conn = cluster.connect(Role::Client);
    // Its own, and one of which only a later log knows.
    for session in [client.session, SessionId(99)] {
        assert_eq!(cluster.ask(conn, &resume_of(session)).unwrap_err(), Status::Hold);
    }
    cluster.run(100_000);
    let tool = cluster.connect(Role::Tool);
    let last = cluster.ask(tool, &Recover { accept: None }).unwrap().last_index;
    cluster.ask(tool, &Recover { accept: Some(last) }).unwrap();
    cluster.run(1_000);
    assert!(cluster.client().session > SessionId(99), "an id of the lost log may be reused");
    let client = cluster.resume(client, Vec::new());
    assert!(cluster.ask(client.conn, &Getattr { ino: attr.ino }).is_ok());
    let conn = cluster.connect(Role::Client);
    assert_eq!(cluster.ask(conn, &resume_of(SessionId(99))).unwrap_err(), Status::NoSession);
}

/// Mounts can be there before the server that knows of later records.
#[test]
fn a_session_that_no_record_gave_waits_until_servers_had_time_to_register() {
    let mut cluster = Cluster::new(1, 1);
    cluster.restart(0);
    cluster.rejoin_all();
    let conn = cluster.connect(Role::Client);
    let later = resume_of(SessionId(99));
    assert_eq!(cluster.ask(conn, &later).unwrap_err(), Status::Hold);
    // Who wants to see what may be old gets a session of another kind.
    let looks = ResumeSession { recover: true, ..later.clone() };
    assert_eq!(cluster.ask(conn, &looks).unwrap_err(), Status::NoSession);
    cluster.run(7_000);
    assert_eq!(cluster.ask(conn, &later).unwrap_err(), Status::NoSession);
}

/// Two masters were started from copies of one directory, and both have led.
#[test]
fn who_heard_of_one_master_is_not_taken_in_by_another_that_began_with_a_copy_of_its_log() {
    let restart = |cluster: &mut Cluster, skip: u64| {
        cluster.config.term_skip = skip;
        cluster.restart(0);
        for _ in 0..5 {
            cluster.client();
        }
    };
    // The other starts in a lower term, or in a higher one, also after its log has grown past what was heard of.
    for skips in [&[2][..], &[9], &[2, 9]] {
        let mut cluster = Cluster::new(1, 1);
        let client = cluster.client();
        let copy = (cluster.entries.clone(), cluster.hard_state);
        restart(&mut cluster, 5);
        let heard = cluster.entries.last().unwrap().id();
        cluster.rejoin_all();
        // The log that it heard of is no reason to hold, also after further starts.
        (cluster.servers[0].max_term, cluster.servers[0].max_meta_index) = (heard.term, heard.index);
        restart(&mut cluster, 7);
        cluster.rejoin_all();
        assert!(cluster.core.hold().is_none());

        (cluster.entries, cluster.hard_state) = copy;
        skips.iter().for_each(|skip| restart(&mut cluster, *skip));
        assert!(cluster.entries.last().unwrap().index >= heard.index);
        let conn = cluster.connect(Role::Client);
        let resume = ResumeSession { seen_term: heard.term, ..resume_of(client.session) };
        assert!(cluster.ask(conn, &resume).unwrap().tail_lost, "{skips:?}");
        assert_eq!(cluster.join(0), Err(Status::Behind), "{skips:?}");
    }
}

#[test]
fn a_snapshot_does_not_hide_that_the_log_lacks_a_term() {
    let mut cluster = Cluster::with(1, 1, |config| config.term_skip = 3);
    let passed_over = Term(cluster.hard_state.term.0 + 1);
    cluster.restart_from_checkpoint();
    cluster.servers[0].max_term = passed_over;
    assert_eq!(cluster.join(0), Err(Status::Behind));
}

#[test]
fn a_term_that_a_snapshot_covers_is_none_that_the_log_lacks() {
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
