//! A simulated operator that works during the faults, and sometimes reverts its orders. It drains and removes servers,
//! deletes unknown replicas, stops servers for maintenance, evicts and revokes clients, and sets goals and the load
//! policy.

use std::sync::Arc;
use std::time::Duration;

use dfs_client::net::{LinkId, Net, NetError};
use dfs_proto::admin::{
    DeleteUnknown, DrainServer, EvictSession, Goal, ListUnknown, MaintainServer, Policy, RemoveServer,
    ServerList, SessionList, SessionReports, SetGoal,
};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, Ino, ServerNum};
use dfs_proto::request::Request;
use dfs_sim_disk::Rng;

use super::Shared;
use super::client::{SimNet, TOOL_DEADLINE};
use super::faults::Fault;
use super::security;
use super::world::NewClient;

/// The pause before orders are retried after healing.
const RETRY_US: u64 = 300_000;

/// A tool that dials the master on demand.
pub(super) struct Operator {
    net: SimNet,
    link: Option<LinkId>,
}

impl Operator {
    pub(super) fn new(net: SimNet) -> Operator {
        Operator { net, link: None }
    }

    pub(super) fn hang_up(&mut self) {
        self.link.take().into_iter().for_each(|link| self.net.hang_up(link));
    }

    async fn link(&mut self) -> Result<LinkId, NetError> {
        let link = match self.link {
            Some(link) => link,
            None => self.net.dial_master(Arc::new(drop)).await?,
        };
        self.link = Some(link);
        Ok(link)
    }

    async fn order<R: Request>(&mut self, order: &R) -> Result<(), NetError> {
        self.request(order).await.map(drop)
    }

    pub(super) async fn request<R: Request>(&mut self, request: &R) -> Result<R::Reply, NetError> {
        self.request_within(request, TOOL_DEADLINE).await
    }

    pub(super) async fn request_within<R: Request>(
        &mut self,
        request: &R,
        deadline: Duration,
    ) -> Result<R::Reply, NetError> {
        let link = self.link().await?;
        let reply = self.net.request_within(link, request, deadline).await;
        if reply.is_err() {
            self.link = None;
        }
        reply
    }
}

/// The kinds of orders that the operator gives in this run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Duties {
    pub drains: bool,
    pub heat: bool,
    pub maintains: bool,
    pub goals: bool,
    pub evicts: bool,
    pub secure: bool,
}

/// Gives orders until the faults are over; a tool that was killed is started again.
pub(super) async fn run(shared: Arc<Shared>, duties: Duties) {
    while !shared.act(|world| world.quiet) {
        let new = shared.act(|world| world.new_client(Role::Tool, None));
        let NewClient { node, mut killed, seed, .. } = new;
        let operator = Operator::new(SimNet::new(Arc::clone(&shared), node));
        tokio::select! {
            biased;
            _ = &mut killed => {}
            () = give_orders(&shared, operator, duties, Rng::new(seed)) => {}
        }
        shared.act(|world| world.is_alive(node).then(|| world.stop(node, false)));
    }
}

async fn give_orders(shared: &Arc<Shared>, mut operator: Operator, duties: Duties, mut rng: Rng) {
    let servers = shared.act(|world| u64::from(world.shape.servers));
    // Set a load policy first, so that chunks can become hot from the start.
    let mut sets_policy = duties.heat;
    while !shared.act(|world| world.quiet) {
        if !sets_policy {
            shared.sleep_us(100_000 + rng.below(2_500_000)).await;
        }
        if !sets_policy && rng.coin() {
            delete_unknown(shared, &mut operator, &mut rng).await;
        }
        if duties.drains && rng.coin() {
            remove_server(shared, &mut operator, &mut rng).await;
        }
        if duties.secure && !sets_policy {
            match rng.below(4) {
                0 | 1 => security::revoke_client(shared, &mut operator, &mut rng).await,
                2 => security::export_shared(shared, &mut operator, &mut rng).await,
                _ => {}
            }
        }
        if duties.evicts && rng.coin() {
            evict(shared, &mut operator, &mut rng).await;
            continue;
        }
        if duties.goals && rng.coin() {
            let (order, done) = change_a_goal(shared, &mut operator, &mut rng).await;
            shared.act(|world| world.note([83, order.ino.0, 0], || format!("{order:?}: {done:?}")));
            continue;
        }
        if sets_policy {
            let policy = any_policy(&mut rng);
            let done = operator.order(&policy).await;
            shared.act(|world| world.note([81, 0, 0], || format!("{policy:?}: {done:?}")));
            sets_policy = false;
            continue;
        }
        if duties.maintains && rng.coin() {
            maintain(shared, &mut operator, &mut rng, servers).await;
            continue;
        }
        sets_policy = duties.heat && (!duties.drains || rng.coin());
        if sets_policy || !duties.drains {
            continue;
        }
        let server = ServerNum(u16::try_from(1 + rng.below(servers)).unwrap_or(1));
        let order = DrainServer { server, drain: rng.coin(), force: true, disk: None };
        let done = operator.order(&order).await;
        shared.act(|world| {
            world.note([80, u64::from(server.0), u64::from(order.drain)], || format!("{order:?}: {done:?}"));
        });
    }
}

/// Removes a server that is down. It returns later and must be readmitted without data loss.
async fn remove_server(shared: &Arc<Shared>, operator: &mut Operator, rng: &mut Rng) {
    let Ok(list) = operator.request(&ServerList {}).await else { return };
    let Some(down) = list.servers.iter().find(|server| !server.up && !server.removed) else { return };
    let order = RemoveServer { server: down.addr.num, force: rng.below(4) > 0 };
    let done = operator.request(&order).await;
    shared.act(|world| world.note([85, u64::from(order.server.0), 0], || format!("{order:?}: {done:?}")));
}

/// Deletes the unknown replicas. The request also lists live and future chunks, which the master must ignore.
async fn delete_unknown(shared: &Arc<Shared>, operator: &mut Operator, rng: &mut Rng) {
    let Ok(list) = operator.request(&ListUnknown { from: ChunkId(0) }).await else { return };
    let newest = shared.act(|world| Some(world.masters.state()?.chunks.iter_from(ChunkId(0)).last()?.0));
    let others = newest.into_iter().flat_map(|chunk| [chunk, ChunkId(chunk.0 + 1)]);
    let chunks = list.chunks.iter().map(|entry| entry.chunk).chain(others).collect();
    let order = DeleteUnknown { chunks, force: rng.coin() };
    let done = operator.request(&order).await;
    shared.act(|world| world.note([86, list.chunks.len() as u64, 0], || format!("{order:?}: {done:?}")));
}

/// Evicts a random session in one of three calls.
async fn evict(shared: &Arc<Shared>, operator: &mut Operator, rng: &mut Rng) {
    let Ok(SessionReports { sessions, .. }) = operator.request(&SessionList {}).await else { return };
    let which = usize::try_from(rng.below(3 * sessions.len().max(1) as u64)).unwrap_or(usize::MAX);
    let Some(session) = sessions.get(which).map(|report| report.session) else { return };
    let done = operator.order(&EvictSession { session }).await;
    shared.act(|world| world.note([84, session.0, 0], || format!("evict {session}: {done:?}")));
}

/// Starts or ends a server's maintenance. Sometimes also stops the server, for less or more than the announced time.
async fn maintain(shared: &Arc<Shared>, operator: &mut Operator, rng: &mut Rng, servers: u64) {
    let server = ServerNum(u16::try_from(1 + rng.below(servers)).unwrap_or(1));
    let for_ms = (rng.below(4) > 0).then(|| 200 + rng.below(8_000));
    let order = MaintainServer { server, for_ms, force: rng.coin() };
    let done = operator.order(&order).await;
    shared.act(|world| {
        world.note([82, u64::from(server.0), for_ms.unwrap_or(0)], || format!("{order:?}: {done:?}"));
    });
    let (wait_us, down_us) = (rng.below(1_500_000), 10_000 + rng.below(6_000_000));
    if done.is_err() || for_ms.is_none() || rng.coin() {
        return;
    }
    shared.sleep_us(wait_us).await;
    shared.act(|world| {
        if let Some(node) = world.fabric.server_of(server).filter(|_| !world.quiet) {
            Fault::Kill(node, down_us).inject(world);
        }
    });
}

/// Sets the goal of a file or of the root directory to the cluster's goal or higher. It is never lower, because the
/// oracles derive the allowed losses from the cluster's goal.
async fn change_a_goal(
    shared: &Arc<Shared>,
    operator: &mut Operator,
    rng: &mut Rng,
) -> (SetGoal, Result<(), NetError>) {
    let shape = shared.act(|world| world.shape);
    let files = shared.act(|world| world.files.clone());
    let which = usize::try_from(rng.below(files.len() as u64 + 1)).unwrap_or(0);
    let ino = files.get(which).map_or(Ino::ROOT, |(_, ino)| *ino);
    let more = rng.below(u64::from(shape.servers) + 1 - u64::from(shape.goal));
    let goal = if rng.coin() { shape.goal + u8::try_from(more).unwrap_or(0) } else { shape.goal };
    let order = SetGoal { ino, goal: Goal { goal: Some(goal), max: None }, below: None };
    (order, operator.order(&order).await)
}

/// Removes all goals except the cluster's.
async fn clear_goals(operator: &mut Operator) -> Result<(), NetError> {
    let goal = Goal::default();
    operator.order(&SetGoal { ino: Ino::ROOT, goal, below: None }).await?;
    let mut dirs = vec![Ino::ROOT];
    while let Some(ino) = dirs.pop() {
        let mut below = Some(0);
        while below.is_some() {
            let set = operator.request(&SetGoal { ino, goal, below }).await?;
            dirs.extend(set.inner);
            below = set.next;
        }
    }
    Ok(())
}

/// Draws a policy that adds replicas quickly and removes them soon, or adds none.
fn any_policy(rng: &mut Rng) -> Policy {
    // The master samples the load once a second, and read phases last under 3 s. Most policies raise at the first
    // sample.
    let raise_after_ms = if rng.below(4) > 0 { 0 } else { 100 + rng.below(900) };
    Policy {
        max_threshold: Some((1 + rng.below(10)).to_string()),
        max_replicas: Some(if rng.below(8) == 0 { 1 } else { 16 }),
        raise_after_ms: Some(raise_after_ms),
        lower_after_ms: Some(raise_after_ms + 500 + rng.below(3_000)),
        cooldown_ms: Some(500 + rng.below(2_000)),
        ..Policy::default()
    }
}

/// Retries orders until only `drained` is draining, no server is in maintenance, and no policy or goal asks for extra
/// replicas.
pub(super) async fn revert_orders(shared: &Arc<Shared>, drained: Option<ServerNum>) {
    let new = shared.act(|world| world.new_client(Role::Tool, None));
    let mut operator = Operator::new(SimNet::new(Arc::clone(shared), new.node));
    let (goals, coding) = shared.act(|world| (world.shape.goals, world.shape.coding));
    loop {
        // Removed servers are not listed until they are readmitted.
        let all_listed = shared.act(|world| {
            let registry = world.masters.state().map(|state| &state.servers);
            registry.is_some_and(|registry| registry.iter().all(|server| !registry.is_removed(server.num)))
        });
        if all_listed && orders(&mut operator, drained, goals).await.is_ok() {
            let Some(settings) = coding else { return };
            if super::coding::settle(&mut operator, settings).await == Ok(true) {
                return;
            }
        }
        shared.sleep_us(RETRY_US).await;
    }
}

async fn orders(operator: &mut Operator, drained: Option<ServerNum>, goals: bool) -> Result<(), NetError> {
    let mut servers = operator.request(&ServerList {}).await?.servers;
    // End the other drains first, because the last server that accepts replicas cannot be drained.
    servers.sort_by_key(|server| drained == Some(server.addr.num));
    for server in servers {
        if server.maintenance_ms.is_some() {
            let end = MaintainServer { server: server.addr.num, for_ms: None, force: false };
            operator.order(&end).await?;
        }
        let drain = drained == Some(server.addr.num);
        if server.draining != drain {
            operator.order(&DrainServer { server: server.addr.num, drain, force: true, disk: None }).await?;
        }
    }
    let cold = Policy { max_replicas: Some(1), cooldown_ms: Some(1), ..Policy::default() };
    operator.order(&cold).await?;
    if goals { clear_goals(operator).await } else { Ok(()) }
}
