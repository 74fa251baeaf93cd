//! Faults that strike a builder in the middle of a burst. A queue lasts milliseconds, so planned faults seldom meet one.

use crate::sim::fabric::Node;
use crate::sim::faults::{Direction, Fault, OUTAGE_US};
use crate::sim::masters::LEADER;
use crate::sim::work::Program;

/// Plans a fault for the next milliseconds. One that is `for_write` strikes at once, and concerns the data.
pub(super) fn plan(program: &mut Program, for_write: bool) {
    let (me, soon_us) =
        (Node::Client(program.actor.client), if for_write { 0 } else { program.below(4_000) });
    let (kind, for_us, later_us) =
        (program.below(if for_write { 7 } else { 12 }), program.below(5_000_000), program.below(8_000));
    let direction = program.pick(&[Direction::Both, Direction::Forward, Direction::Backward]);
    let direction = direction.unwrap_or(Direction::Both);
    let servers: Vec<Node> = (0..program.shared.act(|world| world.shape.servers)).map(Node::Server).collect();
    let server = program.pick(&servers).unwrap_or(Node::Server(0));
    let faults = match kind {
        0 | 1 | 10 => vec![(later_us / 2, Fault::Crash(me))],
        // The master gets a size whose data may not arrive.
        2..5 => {
            let cuts = servers.iter().map(|server| (0, Fault::Cut(me, *server, direction, for_us)));
            cuts.chain((kind < 4).then_some((later_us, Fault::Crash(me)))).collect()
        }
        5 => vec![(0, Fault::Kill(server, for_us))],
        6 | 11 => {
            vec![(0, Fault::Cut(me, LEADER, direction, if for_us % 2 == 0 { OUTAGE_US } else { for_us }))]
        }
        7 => vec![(0, Fault::Break(me, LEADER))],
        8 => vec![(0, Fault::Kill(LEADER, for_us / 4))],
        _ => vec![(0, Fault::Power(LEADER, for_us / 4))],
    };
    faults.into_iter().for_each(|(after_us, fault)| add(program, soon_us + after_us, fault));
}

/// Kills the builder before it sends its queue.
pub(super) fn crash(program: &Program) {
    add(program, 0, Fault::Crash(Node::Client(program.actor.client)));
}

/// Keeps the builder's queue from the master for about a second.
pub(super) fn hold_queue(program: &mut Program) {
    let (me, for_us) = (Node::Client(program.actor.client), 500_000 + program.below(1_500_000));
    add(program, 0, Fault::Cut(me, LEADER, Direction::Forward, for_us));
}

fn add(program: &Program, after_us: u64, fault: Fault) {
    program.shared.act(|world| {
        if world.injects_faults && !world.quiet {
            world.plan.add(&mut world.fabric, after_us, fault);
        }
    });
}
