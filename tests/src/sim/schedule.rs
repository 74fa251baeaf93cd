//! Decides when the tasks of a client run: those of the library, and the programs that call it.
//!
//! The runtime polls tasks in the order of their wake-up, so replies that arrive together would always be handled in order. A machine
//! with several cores gives no such guarantee. The seed therefore delays a woken task behind the others, for some polls or some time.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use dfs_sim_disk::Rng;

use super::fabric::Node;
use super::{Options, Shared};

/// The most turns that a delayed task leaves to the other ready tasks.
const TURNS_MAX: u64 = 4;
/// The longest ordinary delay, which spans a few round trips.
const SHORT_US: u64 = 3_000;
/// The longest delay, as on an overloaded machine.
const LONG_US: u64 = 60_000;

/// The delays of one run.
#[derive(Debug)]
pub(super) struct Schedule {
    rng: Rng,
    /// One wake-up in this many is delayed. Without it, tasks run in the order of their wake-up.
    one_in: Option<u64>,
    pub(super) delays: u64,
}

enum Delay {
    Turns(u64),
    Time(u64),
}

impl Schedule {
    pub(super) fn draw(seed: u64, options: &Options) -> Schedule {
        let mut rng = Rng::new(seed.rotate_left(16));
        let one_in =
            if options.races { 2 } else { [2, 4, 4, 8, 32][usize::try_from(rng.below(5)).unwrap_or(0)] };
        // A crowd measures throughput, which delays would falsify.
        let is_wanted = options.reorder.unwrap_or(options.crowd.is_none() && rng.below(8) > 0);
        Schedule { rng, one_in: is_wanted.then_some(one_in), delays: 0 }
    }

    fn next_delay(&mut self) -> Option<Delay> {
        if self.rng.below(self.one_in?) > 0 {
            return None;
        }
        self.delays += 1;
        Some(match self.rng.below(128) {
            0 => Delay::Time(1 + self.rng.below(LONG_US)),
            1..48 => Delay::Time(1 + self.rng.below(SHORT_US)),
            _ => Delay::Turns(1 + self.rng.below(TURNS_MAX)),
        })
    }
}

/// Runs `task` as a task of the client `node`. Each of its polls may be delayed, and none happens while the client is stalled or after it was killed.
pub(super) fn on_client<F: Future>(
    shared: Arc<Shared>,
    node: Node,
    task: F,
) -> impl Future<Output = F::Output> {
    let mut task = Box::pin(task);
    async move {
        loop {
            wait_for_turn(&shared, node).await;
            if let Poll::Ready(output) = poll_fn(|context| Poll::Ready(task.as_mut().poll(context))).await {
                return output;
            }
            suspend(false).await;
        }
    }
}

async fn wait_for_turn(shared: &Shared, node: Node) {
    match shared.act(|world| world.schedule.next_delay()) {
        Some(Delay::Turns(turns)) => {
            for _ in 0..turns {
                suspend(true).await;
            }
        }
        Some(Delay::Time(us)) => shared.sleep_us(us).await,
        None => {}
    }
    poll_fn(|context| {
        let may_run =
            shared.act(|world| world.is_alive(node) && !world.fabric.park_if_stalled(node, context.waker()));
        if may_run { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Suspends the task until its next wake-up. With `requeue`, that follows the tasks that are ready now.
async fn suspend(requeue: bool) {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        if requeue {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    })
    .await;
}
