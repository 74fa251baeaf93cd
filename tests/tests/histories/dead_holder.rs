//! Kills the leader, and then a client that has buffered appends to a log that two others append to.

use std::sync::Arc;
use std::thread;

use rustix::fs::OFlags;

use crate::check::check_log;
use crate::history::{History, Op, Reply};
use crate::process::Process;
use crate::rig::{Fault, Rig};

const LINE: usize = 104;

#[test]
fn appenders_lose_only_the_unflushed_lines_of_a_dead_client() {
    let rig = Rig::up_with(&["--", "master", "--session-lease-ms=8000"]);
    let (history, site) = (Arc::<History>::default(), rig.site.clone());
    let mut processes = [0, 1, 2].map(|mount| site.process(&history, mount, "appender"));
    let all = |processes: &mut [Process], work: fn(&mut Process)| {
        thread::scope(|scope| {
            for process in processes {
                scope.spawn(|| (site.enter(), work(process)));
            }
        });
    };
    let append = |process: &mut Process| (0..100).for_each(|_| process.append(LINE));
    all(&mut processes[..1], |process| {
        (process.open("log", OFlags::WRONLY | OFlags::CREATE), process.close()).1
    });
    all(&mut processes, |process| assert!(process.open("log", OFlags::WRONLY | OFlags::APPEND)));
    all(&mut processes, append);
    rig.begin(Fault::KilledLeader);
    all(&mut processes, |process| drop(process.call(Op::Fstat)));
    all(&mut processes, append);
    let (doomed, survivors) = processes.split_first_mut().expect("three processes");
    append(doomed);
    doomed.call(Op::Sync);
    let synced = history.calls().len();
    // This exceeds a request, so a part of it is on the replicas that ends within a line.
    (0..300).for_each(|_| doomed.append(40 * LINE));
    rig.kill_client(0);
    all(survivors, append);
    all(survivors, Process::close);
    survivors[0].open("log", OFlags::RDONLY);
    let log = survivors[0].read(0, 4 << 20);
    let stamps: Vec<_> = (0..log.0.len()).step_by(LINE).map(|at| log.stamp_at(at)).collect();
    let (mut calls, mut has_lost) = (Vec::new(), false);
    for (nth, call) in history.calls().into_iter().enumerate() {
        let may_be_lost = nth >= synced && call.caller == doomed.name;
        if matches!(&call.op, Op::Append(data) if may_be_lost && !stamps.contains(&data.stamp_at(0))) {
            has_lost = true;
        } else {
            assert!(!(may_be_lost && has_lost), "{:?} has survived an earlier line", call.op);
            calls.push(call);
        }
    }
    check_log(&calls).unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
fn extension_under_the_append_lock_shows_nothing_of_a_dead_holder() {
    let rig = Rig::up_with(&["--", "master", "--session-lease-ms=8000"]);
    let (history, site) = (Arc::<History>::default(), rig.site.clone());
    let [mut doomed, mut survivor] = [0, 1].map(|mount| site.process(&history, mount, "appender"));
    let as_user =
        |work: &mut (dyn FnMut() + Send)| thread::scope(|scope| _ = scope.spawn(|| (site.enter(), work())));
    as_user(&mut || {
        assert!(doomed.open("log", OFlags::WRONLY | OFlags::CREATE));
        doomed.close();
        for process in [&mut survivor, &mut doomed] {
            assert!(process.open("log", OFlags::WRONLY | OFlags::APPEND));
            process.append(LINE);
        }
        (0..300).for_each(|_| doomed.append(40 * LINE));
    });
    rig.kill_client(0);
    as_user(&mut || {
        let Some(Reply::Attr(attr)) = survivor.call(Op::Fstat) else { panic!("fstat has failed") };
        assert!(survivor.call(Op::Allocate(2 << 20)).is_some());
        survivor.close();
        assert!(survivor.open("log", OFlags::RDONLY));
        let added = survivor.read(attr.size, 4 << 20).0;
        assert_eq!(attr.size + added.len() as u64, 2 << 20);
        assert_eq!(added.iter().position(|byte| *byte != 0), None, "after {} bytes", attr.size);
    });
}
