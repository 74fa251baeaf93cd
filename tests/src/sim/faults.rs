//! The fault plan. It is drawn from the fault model before the run, so the seed determines it. Each run has its own mix
//! of faults, and some runs repeat a single kind.

mod group;

use dfs_sim_disk::SimDisk;

use self::group::GroupFault;
use super::fabric::{Event, Fabric, Node};
use super::masters::LEADER;
use super::server::Server;
use super::world::{Shape, World};

/// The directions of a partition between two nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Both,
    Forward,
    Backward,
}

/// A crash of a process in the middle of its disk I/O.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IoCrash {
    pub after_ops: u64,
    pub power: bool,
    pub down_us: u64,
}

/// A copy of a disk, whose contents traces omit.
#[derive(Clone)]
pub struct Image {
    disk: SimDisk,
    /// The server restarted after the copy, so a restore takes its start counter back.
    precedes_start: bool,
}

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Image")
    }
}

/// One step of a plan: a fault, or the end of one.
#[derive(Clone, Debug)]
pub enum Fault {
    Kill(Node, u64),
    Power(Node, u64),
    IoCrash(Node, IoCrash),
    /// The disk's syncs fail until the process is killed after this time. It then restarts.
    FailSyncs(Node, u64),
    /// The disk hangs for this time, while the process keeps running.
    HangDisk(Node, u64),
    /// Foreign data fills the disk of one server, or of all, except for `left` bytes.
    FillDisks {
        of: Option<Node>,
        left: u64,
        for_us: u64,
    },
    /// Kills all chunk servers at once. `PowerAll` also hits the masters.
    KillServers(u64),
    PowerAll(u64),
    /// Takes an image of a server's disk, and restores it after this time.
    TakeImage(u16, u64),
    RestoreImage(u16, Image),
    Pause(Node, u64),
    /// Pauses a virtual machine, including its clock.
    Stall(Node, u64),
    Cut(Node, Node, Direction, u64),
    /// Partitions a node from all others.
    Isolate(Node, u64),
    Break(Node, Node),
    Slow(Node, u64),
    KillClient(u64),
    /// Kills this client, if it still runs.
    Crash(Node),
    PauseClient(u64, u64),
    /// Pauses a client's virtual machine, including its monotonic clock. Its time of day is set when it wakes.
    StallClient(u64, u64),
    /// Sets a running client's time of day forward.
    StepTime(u64, u64),
    /// Partitions a client from one node, in one or both directions.
    CutClient(u64, Node, Direction, u64),
    Group(GroupFault),

    Start(Node),
    Resume(Node),
    Heal(Node, Node),
    Fast(Node),
    FreeSpace(Node),
}

/// The kinds that a plan draws from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    KillServer,
    PowerServer,
    CrashServer,
    KillServers,
    PowerAll,
    PauseServer,
    StallServer,
    HangDisk,
    FillDisks,
    Cut,
    Isolate,
    Break,
    Slow,
    KillMaster,
    PowerMaster,
    CrashMaster,
    PauseMaster,
    KillClient,
    PauseClient,
    StallClient,
    CutClient,
}

const KINDS: [Kind; 21] = [
    Kind::KillServer,
    Kind::PowerServer,
    Kind::CrashServer,
    Kind::KillServers,
    Kind::PowerAll,
    Kind::PauseServer,
    Kind::StallServer,
    Kind::HangDisk,
    Kind::FillDisks,
    Kind::Cut,
    Kind::Isolate,
    Kind::Break,
    Kind::Slow,
    Kind::KillMaster,
    Kind::PowerMaster,
    Kind::CrashMaster,
    Kind::PauseMaster,
    Kind::KillClient,
    Kind::PauseClient,
    Kind::StallClient,
    Kind::CutClient,
];

/// Two of the names that [`Fault::class`] returns.
pub(super) const FAILED_SYNCS: &str = "failed syncs";
pub(super) const RESTORED_DISK: &str = "restored disk";
pub(super) const FULL_DISK: &str = "full disk";

/// Longer than the simulated session lease.
pub(super) const OUTAGE_US: u64 = 11_500_000;

/// The earliest time of a fault, which lets the programs create their files first.
const FIRST_US: u64 = 300_000;

/// The faults of a run.
#[derive(Debug, Default)]
pub struct Plan {
    steps: Vec<(u64, Option<Fault>)>,
}

impl Plan {
    /// Draws a plan.
    #[must_use]
    pub fn draw(fabric: &mut Fabric, shape: Shape) -> Plan {
        if shape.restores {
            let num = u16::try_from(fabric.rng.below(shape.servers.into())).unwrap_or(0);
            let fault = Fault::TakeImage(num, fabric.between(20_000, 1_000_000));
            return Plan { steps: vec![(shape.chaos_us / 2, Some(fault))] };
        }
        let kinds = match fabric.rng.below(10) {
            // Repeat a single kind.
            0..3 => vec![KINDS[pick(fabric, KINDS.len())]],
            3..7 => KINDS.into_iter().filter(|_| fabric.one_in(3)).collect(),
            _ => KINDS.to_vec(),
        };
        let mut steps = Vec::new();
        // Load-driven replicas are added only while their servers stay up for some seconds.
        let rate_us = (200_000 + fabric.rng.below(2_000_000)) * if shape.heat { 3 } else { 1 };
        let mut at = FIRST_US + fabric.rng.below(rate_us);
        while at < shape.chaos_us && !kinds.is_empty() {
            let kind = kinds[pick(fabric, kinds.len())];
            steps.push((at, Some(draw(fabric, shape, kind))));
            at += 1 + fabric.rng.below(2 * rate_us);
        }
        steps.extend(group::draw(fabric, shape).into_iter().map(|(at, fault)| (at, Some(fault))));
        if shape.outage {
            let fault = match fabric.one_in(3) {
                true => Fault::StallClient(fabric.rng.bits(), OUTAGE_US),
                false => Fault::CutClient(fabric.rng.bits(), LEADER, direction(fabric), OUTAGE_US),
            };
            steps.push((FIRST_US + fabric.rng.below((shape.chaos_us - OUTAGE_US) / 2 + 1), Some(fault)));
        }
        if shape.bad_disk {
            for _ in 0..=fabric.rng.below(2) {
                let at = FIRST_US + fabric.rng.below(shape.chaos_us);
                for num in 0..if shape.bad_disks { shape.servers } else { 1 } {
                    let fault = Fault::FailSyncs(Node::Server(num), 500_000 + lasting(fabric));
                    steps.push((at + fabric.rng.below(100_000), Some(fault)));
                }
            }
            steps.sort_by_key(|step| step.0);
        }
        Plan { steps }
    }

    /// Puts the plan into the queue.
    pub fn schedule(&self, fabric: &mut Fabric) {
        for (which, (at, _)) in self.steps.iter().enumerate() {
            fabric.at(*at, Event::Fault(which));
        }
    }

    /// Adds a step.
    pub fn add(&mut self, fabric: &mut Fabric, delay_us: u64, fault: Fault) {
        self.steps.push((fabric.now_us() + delay_us, Some(fault)));
        fabric.at(delay_us, Event::Fault(self.steps.len() - 1));
    }

    pub fn take(&mut self, which: usize) -> Option<Fault> {
        self.steps.get_mut(which)?.1.take()
    }

    /// Cancels all remaining steps.
    pub fn clear(&mut self) {
        for step in &mut self.steps {
            step.1 = None;
        }
    }
}

fn pick(fabric: &mut Fabric, len: usize) -> usize {
    usize::try_from(fabric.rng.below(len as u64)).unwrap_or(0)
}

fn server(fabric: &mut Fabric, shape: Shape) -> Node {
    Node::Server(u16::try_from(fabric.rng.below(u64::from(shape.servers))).unwrap_or(0))
}

fn master(fabric: &mut Fabric, shape: Shape) -> Node {
    match shape.masters == 1 || fabric.rng.coin() {
        true => LEADER,
        false => Node::Master(u16::try_from(fabric.rng.below(u64::from(shape.masters))).unwrap_or(0)),
    }
}

fn server_or_master(fabric: &mut Fabric, shape: Shape) -> Node {
    if fabric.one_in(3) { master(fabric, shape) } else { server(fabric, shape) }
}

fn direction(fabric: &mut Fabric) -> Direction {
    [Direction::Both, Direction::Both, Direction::Forward, Direction::Backward][pick(fabric, 4)]
}

/// Draws the duration of a fault, around the leases of two and ten seconds.
fn lasting(fabric: &mut Fabric) -> u64 {
    match fabric.rng.below(6) {
        0 => fabric.between(1_000, 50_000),
        1..4 => fabric.between(50_000, 2_000_000),
        4 => fabric.between(1_500_000, 4_000_000),
        _ => fabric.between(4_000_000, 12_000_000),
    }
}

fn draw(fabric: &mut Fabric, shape: Shape, kind: Kind) -> Fault {
    let down_us = lasting(fabric);
    match kind {
        Kind::KillServer => Fault::Kill(server(fabric, shape), down_us),
        Kind::PowerServer => Fault::Power(server(fabric, shape), down_us),
        Kind::CrashServer => {
            let crash = IoCrash { after_ops: fabric.rng.below(40), power: fabric.rng.coin(), down_us };
            Fault::IoCrash(server(fabric, shape), crash)
        }
        Kind::KillServers => Fault::KillServers(down_us),
        Kind::PowerAll => Fault::PowerAll(down_us),
        Kind::PauseServer => Fault::Pause(server(fabric, shape), down_us),
        Kind::StallServer => Fault::Stall(server(fabric, shape), down_us),
        // Some hangs exceed the 30 s after which a chunk excludes such a member.
        Kind::HangDisk => Fault::HangDisk(server(fabric, shape), down_us * 4),
        Kind::FillDisks => {
            let of = (!fabric.one_in(4)).then(|| server(fabric, shape));
            let left = if fabric.rng.coin() { 0 } else { fabric.rng.below(200_000) };
            Fault::FillDisks { of, left, for_us: down_us }
        }
        Kind::Cut => {
            let (a, b) = (server(fabric, shape), server_or_master(fabric, shape));
            let b = if a == b { LEADER } else { b };
            Fault::Cut(a, b, direction(fabric), down_us)
        }
        Kind::Isolate => Fault::Isolate(server_or_master(fabric, shape), down_us),
        Kind::Break => {
            let (a, b) = (server(fabric, shape), server_or_master(fabric, shape));
            Fault::Break(a, b)
        }
        Kind::Slow => Fault::Slow(server_or_master(fabric, shape), fabric.rng.below(200_000)),
        Kind::KillMaster => Fault::Kill(master(fabric, shape), down_us),
        Kind::PowerMaster => Fault::Power(master(fabric, shape), down_us),
        Kind::CrashMaster => {
            let crash = IoCrash { after_ops: fabric.rng.below(40), power: fabric.rng.coin(), down_us };
            Fault::IoCrash(master(fabric, shape), crash)
        }
        Kind::PauseMaster => Fault::Pause(master(fabric, shape), down_us),
        Kind::KillClient => Fault::KillClient(fabric.rng.bits()),
        Kind::PauseClient => Fault::PauseClient(fabric.rng.bits(), down_us),
        Kind::StallClient if fabric.one_in(4) => Fault::StepTime(fabric.rng.bits(), down_us),
        Kind::StallClient => Fault::StallClient(fabric.rng.bits(), down_us),
        Kind::CutClient => {
            Fault::CutClient(fabric.rng.bits(), server_or_master(fabric, shape), direction(fabric), down_us)
        }
    }
}

impl Fault {
    /// Returns the fault's class in reports, or `None` for a step that prepares or ends a fault.
    #[must_use]
    pub fn class(&self) -> Option<&'static str> {
        Some(match self {
            Fault::Kill(..) | Fault::KillServers(_) | Fault::KillClient(_) | Fault::Crash(_) => "killed",
            Fault::Power(..) | Fault::PowerAll(_) => "power cut",
            Fault::IoCrash(..) => "crash during disk I/O",
            Fault::FailSyncs(..) => FAILED_SYNCS,
            Fault::HangDisk(..) => "hung disk",
            Fault::FillDisks { .. } => FULL_DISK,
            Fault::Pause(..) | Fault::PauseClient(..) => "paused",
            Fault::Stall(..) | Fault::StallClient(..) => "paused with a stopped clock",
            Fault::StepTime(..) => "time set",
            Fault::Cut(..) | Fault::Isolate(..) | Fault::Break(..) | Fault::CutClient(..) => "cut off",
            Fault::Slow(..) => "slow network",
            Fault::Group(fault) => fault.class(),
            Fault::RestoreImage(..) => RESTORED_DISK,
            Fault::TakeImage(..)
            | Fault::Start(_)
            | Fault::Resume(_)
            | Fault::Heal(..)
            | Fault::Fast(_)
            | Fault::FreeSpace(_) => {
                return None;
            }
        })
    }

    /// Replaces [`LEADER`] with the current leader.
    fn aimed(mut self, world: &World) -> Fault {
        if let Fault::Kill(node, _)
        | Fault::Power(node, _)
        | Fault::IoCrash(node, _)
        | Fault::HangDisk(node, _)
        | Fault::Pause(node, _)
        | Fault::Cut(_, node, ..)
        | Fault::Isolate(node, _)
        | Fault::Break(_, node)
        | Fault::Slow(node, _)
        | Fault::CutClient(_, node, ..) = &mut self
        {
            *node = world.aim(*node);
        }
        self
    }

    /// Injects the fault.
    pub fn inject(self, world: &mut World) {
        match self.aimed(world) {
            Fault::Group(fault) => fault.inject(world),
            Fault::Kill(node, down_us) => go_down(world, node, false, down_us),
            Fault::Power(node, down_us) => go_down(world, node, true, down_us),
            Fault::IoCrash(node, crash) => world.arm(node, crash),
            Fault::FailSyncs(node, for_us) => {
                if let Node::Server(num) = node {
                    world.servers[usize::from(num)].fail_syncs();
                }
                world.plan.add(&mut world.fabric, for_us, Fault::Kill(node, 100_000));
            }
            Fault::HangDisk(node, for_us) => {
                let until = world.fabric.now_us() + for_us;
                if let Node::Server(num) = node {
                    world.servers[usize::from(num)].hang_disk(until);
                } else if let Some(master) = world.masters.get_mut(node) {
                    master.hang_disk(until);
                }
            }
            Fault::FillDisks { of, left, for_us } => fill_disks(world, of, left, for_us),
            Fault::KillServers(down_us) => all_servers(world).into_iter().for_each(|node| {
                go_down(world, node, false, down_us);
            }),
            Fault::PowerAll(down_us) => {
                let mut nodes = all_servers(world);
                nodes.extend(world.masters.nodes());
                nodes.into_iter().for_each(|node| go_down(world, node, true, down_us));
            }
            Fault::TakeImage(num, age_us) => take_image(world, num, age_us),
            Fault::RestoreImage(num, image) => restore_image(world, num, image),
            Fault::Pause(node, for_us) => pause(world, node, for_us),
            Fault::Stall(node, for_us) => stall(world, node, for_us),
            Fault::Cut(a, b, direction, for_us) => cut(world, a, b, direction, for_us),
            Fault::Isolate(node, for_us) => {
                let mut others = all_servers(world);
                others.extend(world.masters.nodes());
                others.extend(world.live_clients());
                for other in others.into_iter().filter(|other| *other != node) {
                    cut(world, node, other, Direction::Both, for_us);
                }
            }
            Fault::Break(a, b) => world.fabric.break_between(a, b, 300_000),
            Fault::Slow(node, slow_us) => {
                world.fabric.set_slow(node, slow_us);
                world.plan.add(&mut world.fabric, 1_000_000 + slow_us * 20, Fault::Fast(node));
            }
            Fault::KillClient(which) => hit_client(world, which, |world, it| world.stop(it, false)),
            Fault::Crash(client) => _ = world.is_alive(client).then(|| world.stop(client, false)),
            Fault::PauseClient(which, us) => hit_client(world, which, |world, it| pause(world, it, us)),
            Fault::StallClient(which, us) => {
                hit_client(world, which, |world, it| stall_client(world, it, us))
            }
            Fault::StepTime(which, us) => {
                hit_client(world, which, |world, it| world.fabric.step_time(it, us))
            }
            Fault::CutClient(which, node, direction, for_us) => {
                hit_client(world, which, |world, client| cut(world, client, node, direction, for_us));
            }
            Fault::Start(node) => world.start(node),
            Fault::Resume(node) => world.fabric.resume(node),
            Fault::Heal(from, to) => world.fabric.heal(from, to),
            Fault::Fast(node) => world.fabric.set_slow(node, 0),
            Fault::FreeSpace(node) => {
                world.servers.iter().filter(|server| server.node() == node).for_each(Server::restore_capacity)
            }
        }
    }
}

fn all_servers(world: &World) -> Vec<Node> {
    world.servers.iter().map(Server::node).collect()
}

fn hit_client(world: &mut World, which: u64, hit: impl FnOnce(&mut World, Node)) {
    let live = world.live_clients();
    if let Some(client) = live.get(usize::try_from(which % (live.len() as u64).max(1)).unwrap_or(0)) {
        hit(world, *client);
    }
}

fn go_down(world: &mut World, node: Node, power: bool, down_us: u64) {
    world.stop(node, power);
    let jitter = world.fabric.rng.below(down_us / 4 + 1);
    world.plan.add(&mut world.fabric, down_us + jitter, Fault::Start(node));
}

fn take_image(world: &mut World, num: u16, age_us: u64) {
    let disk = world.servers[usize::from(num)].disk().fork(world.fabric.rng.bits());
    let image = Image { disk, precedes_start: !world.fabric.one_in(4) };
    if image.precedes_start {
        go_down(world, Node::Server(num), false, 1_000);
    }
    world.plan.add(&mut world.fabric, age_us, Fault::RestoreImage(num, image));
}

/// Restores a disk. If the master can detect that, the other servers may lose power, which gives its replicas the best class.
fn restore_image(world: &mut World, num: u16, image: Image) {
    let is_detectable = image.precedes_start && world.servers[usize::from(num)].has_lease(&world.fabric);
    let (restored, down_us) = (Node::Server(num), world.fabric.between(1_000, 500_000));
    go_down(world, restored, false, down_us);
    world.servers[usize::from(num)].restore(image.disk);
    world.history.server_lost_power(num);
    if is_detectable && !world.fabric.one_in(4) {
        for node in all_servers(world).into_iter().filter(|node| *node != restored) {
            go_down(world, node, true, down_us);
        }
    }
}

fn fill_disks(world: &mut World, of: Option<Node>, left: u64, for_us: u64) {
    for server in world.servers.iter().filter(|server| of.is_none_or(|node| node == server.node())) {
        server.disk().leave_free(left);
        world.plan.add(&mut world.fabric, for_us, Fault::FreeSpace(server.node()));
    }
}

fn pause(world: &mut World, node: Node, for_us: u64) {
    // A pause between two steps exposes a condition that is checked before them but not after.
    if matches!(node, Node::Server(_)) && world.fabric.rng.coin() {
        world.fabric.pause_between_steps(node);
    } else {
        world.fabric.pause(node);
    }
    world.plan.add(&mut world.fabric, for_us, Fault::Resume(node));
}

fn stall(world: &mut World, node: Node, for_us: u64) {
    // The fault model excludes a stall of a machine that also runs clients.
    let alone = world.live_clients().into_iter().all(|client| !world.fabric.same_host(client, node));
    if alone {
        world.fabric.stall(node);
    } else {
        world.fabric.pause(node);
    }
    world.plan.add(&mut world.fabric, for_us, Fault::Resume(node));
}

fn stall_client(world: &mut World, client: Node, for_us: u64) {
    world.fabric.stall_client(client, true);
    world.plan.add(&mut world.fabric, for_us, Fault::Resume(client));
    // The packets that the machine has missed may be retransmitted only after it has woken.
    if world.fabric.rng.coin() {
        let (leader, late_us) = (world.aim(LEADER), world.fabric.rng.below(500_000));
        cut(world, leader, client, Direction::Forward, for_us + late_us);
    }
}

fn cut(world: &mut World, a: Node, b: Node, direction: Direction, for_us: u64) {
    if world.fabric.same_host(a, b) {
        return;
    }
    let directions = match direction {
        Direction::Both => vec![(a, b), (b, a)],
        Direction::Forward => vec![(a, b)],
        Direction::Backward => vec![(b, a)],
    };
    for (from, to) in directions {
        world.fabric.cut(from, to);
        world.plan.add(&mut world.fabric, for_us, Fault::Heal(from, to));
    }
    // TCP abandons some connections during a partition.
    if world.fabric.rng.coin() {
        world.fabric.break_between(a, b, for_us);
    }
}
