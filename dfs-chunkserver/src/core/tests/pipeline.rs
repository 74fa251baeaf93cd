//! Several learners of one chunk, and backfills that are interrupted.

use dfs_proto::chunk::{ForwardKind, Range};

use super::bench::{Bench, CHUNK_SIZE, Packet, num};
use crate::core::io::{Input, PeerReply};

const ALL: usize = CHUNK_SIZE as usize;

/// Returns the learner and the source of a fetch.
fn fetch(packet: &Packet) -> Option<(u16, u16)> {
    match packet {
        Packet::Peer { from, to, input: Input::Forward { meta, .. }, .. }
            if meta.kind == ForwardKind::Fetch =>
        {
            Some((from.0, to.server.0))
        }
        _ => None,
    }
}

/// Returns five servers with a full chunk on the first two, and learners that follow each other. Fetches are held.
fn pipeline(learners: &[u16]) -> Bench {
    let mut bench = Bench::new(5);
    bench.create(&[1, 2]);
    bench.write(1, bench.cap(1, 1), 2, Range { offset: 0, len: CHUNK_SIZE }, 2);
    bench.hold(|packet| fetch(packet).is_some());
    for learner in learners {
        bench.add_learner_after(1, (1, 1), *learner, Some(learner - 1));
    }
    bench
}

fn deliver_next(bench: &mut Bench) -> Option<(u16, u16)> {
    let route = fetch(bench.held.first()?);
    let packet = bench.held.remove(0);
    bench.deliver(packet);
    bench.run();
    route
}

/// Promotes the learners, checking that each configuration has exactly one report.
fn promote(bench: &mut Bench, learners: &[u16]) {
    let mut members = vec![1, 2];
    for (config, learner) in (1..).zip(learners) {
        let ready = bench.learners.drain(..).filter(|report| report.ready);
        let ready: Vec<_> = ready.map(|report| (report.learner.server.0, report.config.0)).collect();
        assert_eq!(ready, [(*learner, config)]);
        members.push(*learner);
        bench.active(&members, 1, config + 1, bench.members(&members));
    }
    bench.assert_equal(&members);
}

#[test]
fn members_send_the_chunk_once_for_three_learners() {
    let mut bench = pipeline(&[3, 4, 5]);
    let routes: Vec<_> = std::iter::from_fn(|| deliver_next(&mut bench)).collect();
    assert_eq!(routes.iter().filter(|(_, source)| *source <= 2).count() * 3, routes.len());
    assert_eq!((bench.pulled, bench.pushed), (3 * ALL, 0));
    promote(&mut bench, &[3, 4, 5]);
}

#[test]
fn writes_reach_every_learner_of_a_pipeline() {
    let mut bench = pipeline(&[3, 4, 5]);
    let mut op = 3;
    while deliver_next(&mut bench).is_some() {
        let range = Range { offset: u32::from(op) * 7000 % (CHUNK_SIZE - 100), len: 100 };
        let call = bench.write(1, bench.cap(1, 1), op.into(), range, op);
        assert!(bench.replies.contains_key(&call), "a write waited for a fetch");
        op += 1;
    }
    promote(&mut bench, &[3, 4, 5]);
}

#[test]
fn failed_upstream_is_bypassed() {
    let mut bench = pipeline(&[3, 4, 5]);
    bench.partitioned.push(num(4));
    bench.release();
    promote(&mut bench, &[3, 5]);
}

#[test]
fn stalled_upstream_is_bypassed_when_the_master_asks_again() {
    let mut bench = pipeline(&[3, 4, 5]);
    bench.hold(|packet| fetch(packet).is_some_and(|(learner, _)| learner == 3));
    (0..10).for_each(|_| bench.pass(1_000, &[1, 2, 3, 4, 5]));
    assert_eq!(bench.pulled, 0);
    bench.add_learner_after(1, (1, 1), 4, Some(3));
    promote(&mut bench, &[4, 5]);
}

#[test]
fn interrupted_backfill_resumes() {
    let mut bench = pipeline(&[3]);
    while bench.pulled < ALL / 2 {
        deliver_next(&mut bench).unwrap();
    }
    bench.partitioned.push(num(3));
    bench.release();
    assert!(!bench.learners[0].ready);
    bench.partitioned.clear();
    let sent = bench.pushed;
    bench.add_learner(1, 1, 1, 3);
    assert_eq!((bench.pulled, bench.pushed), (ALL, sent), "no block is copied twice");
    promote(&mut bench, &[3]);
}

#[test]
fn slow_sources_stay_in_use_while_they_make_progress() {
    let mut bench = pipeline(&[3]);
    for _ in 0..6 {
        let Packet::Peer { from, token, .. } = bench.held.pop().unwrap() else { panic!("not a fetch") };
        bench.step(from, Input::Peer { token, reply: PeerReply::Unresponsive });
    }
    bench.release();
    assert_eq!((bench.pulled, bench.pushed), (ALL, 0));
    promote(&mut bench, &[3]);
}
