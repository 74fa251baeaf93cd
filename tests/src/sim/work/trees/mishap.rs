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
        (program.below(if for_write { 7 } else { 12 }), program.below(3_000_000), program.below(8_000));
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
    program.shared.act(|world| {
        for (after_us, fault) in faults.into_iter().filter(|_| world.injects_faults && !world.quiet) {
            world.plan.add(&mut world.fabric, soon_us + after_us, fault);
        }
    });
}
