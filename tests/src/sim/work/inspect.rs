//! A program that reads snapshots and clones while the others write.

use super::Program;
use crate::sim::protection::inspect;

pub(super) async fn run(mut program: Program) {
    while !program.is_quiet() {
        let session = program.client.session();
        let inspected = inspect::any(&program.shared, &program.client, &mut program.rng).await;
        program.judge("read of a snapshot or clone", &inspected, Some(session));
        let us = program.below(400_000);
        program.shared.sleep_us(us).await;
    }
}
