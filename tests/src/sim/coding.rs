//! Erasure coding and storage classes in a simulated run. Chunks turn cold within seconds, and an operator keeps changing their
//! layouts and classes. Some faults wait for a conversion. `oracle` checks each change of a layout.

mod oracle;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_client::net::NetError;
use dfs_proto::admin::{CLASS_LABEL, Cold, SetStorage, Setting};
use dfs_proto::coding::Code;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, Ino, LogIndex, ServerNum};
use dfs_sim_disk::Rng;

use super::client::SimNet;
use super::fabric::Node;
use super::faults::{Fault, IoCrash};
use super::geometry::Geometry;
use super::masters::LEADER;
use super::operator::Operator;
use super::{Options, Shared, World};

/// With larger chunks, encoding is too slow.
const CHUNK_BYTES_MAX: u32 = 2 << 20;
/// One step of a conversion in this many gets a fault, within about the time that the conversion takes.
const FAULT_ONE_IN: u64 = 8;
const FAULT_WITHIN_US: u64 = 20_000;
const RETRY_US: u64 = 300_000;
const CLASSES: [&str; 2] = ["hdd", "ssd"];

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The widest code in use. All have its parity, which matches the cluster's goal.
    pub code: Code,
    /// The last server is on the host of the first.
    has_twins: bool,
    /// The files stay coded after healing. Otherwise all must return to replicas.
    pub stays_cold: bool,
}

impl Settings {
    pub(super) fn draw(seed: u64, geometry: Geometry, goal: u8, options: &Options) -> Option<Settings> {
        let mut rng = Rng::new(seed.rotate_left(16));
        let is_wanted = options.coding.unwrap_or(seed % 37 % 5 == 1);
        let code = Code { data: [2, 2, 3, 4][usize::try_from(rng.below(4)).unwrap_or(0)], parity: goal - 1 };
        // Small disks may lack the spare space that encoding requires.
        let settings =
            Settings { code, has_twins: rng.coin(), stays_cold: rng.below(3) > 0 && seed % 4 != 2 };
        (is_wanted && geometry.chunk_size.bytes() <= CHUNK_BYTES_MAX).then_some(settings)
    }

    /// Returns the servers that leave one host spare, for repairs and drains.
    pub(super) fn servers(self) -> u16 {
        u16::from(self.code.width()) + 1 + u16::from(self.has_twins)
    }

    pub(super) fn labels(self, num: u16, servers: u16) -> Vec<(String, String)> {
        let host = if self.has_twins && num + 1 == servers { 0 } else { num };
        let class = CLASSES[usize::from(num.is_multiple_of(3))];
        vec![("host".to_owned(), format!("host-{host}")), (CLASS_LABEL.to_owned(), class.to_owned())]
    }
}

/// The changes of layout that the oracle judged. A test uses them to see that it is not idle.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conversions {
    pub encoded: u64,
    pub decoded: u64,
    /// Fragments that were repaired or moved.
    pub replaced: u64,
    /// Replicas that coded chunks gained.
    pub raised: u64,
    /// Power cuts that were aimed at a conversion.
    pub power_cuts: u64,
}

impl std::ops::AddAssign for Conversions {
    fn add_assign(&mut self, other: Conversions) {
        self.encoded += other.encoded;
        self.decoded += other.decoded;
        self.replaced += other.replaced;
        self.raised += other.raised;
        self.power_cuts += other.power_cuts;
    }
}

#[derive(Debug, Default)]
pub(super) struct Coding {
    checked: LogIndex,
    reserved: BTreeSet<ChunkId>,
    /// When each stopped server was stopped.
    pub(super) down_since: BTreeMap<Node, u64>,
    pub(super) conversions: Conversions,
}

impl World {
    pub(super) fn stays_cold(&self) -> bool {
        self.shape.coding.is_some_and(|settings| settings.stays_cold)
    }

    /// Sometimes plans a fault of one of these servers, of the leader, or of all machines.
    fn strike_conversion(&mut self, servers: &[ServerNum]) {
        if !self.injects_faults || self.quiet || !self.fabric.one_in(FAULT_ONE_IN) {
            return;
        }
        let any = usize::try_from(self.fabric.rng.below(servers.len() as u64)).unwrap_or(0);
        let Some(server) = self.fabric.server_of(servers[any]) else { return };
        let (delay_us, down_us) =
            (self.fabric.rng.below(FAULT_WITHIN_US), 10_000 + self.fabric.rng.below(6_000_000));
        let fault = match self.fabric.rng.below(6) {
            0 => Fault::PowerAll(down_us / 4),
            1 => Fault::Power(LEADER, down_us / 4),
            2 => {
                Fault::IoCrash(server, IoCrash { after_ops: self.fabric.rng.below(20), power: true, down_us })
            }
            _ => Fault::Power(server, down_us),
        };
        self.coding.conversions.power_cuts += 1;
        self.plan.add(&mut self.fabric, delay_us, fault);
    }
}

fn cold(code: Code, after_s: u64, class: Option<String>) -> Setting {
    Setting::Cold(Some(Cold { code, after_s, class }))
}

/// Changes the settings of the whole namespace, or of one shared file, until the faults are over.
pub(super) async fn run(shared: Arc<Shared>, settings: Settings) {
    let mut is_first = true;
    while !shared.act(|world| world.quiet) {
        let mut new = shared.act(|world| world.new_client(Role::Tool, None));
        let (mut operator, mut rng) =
            (Operator::new(SimNet::new(Arc::clone(&shared), new.node)), Rng::new(new.seed));
        let orders = async {
            while !shared.act(|world| world.quiet) {
                let files = shared.act(|world| world.files.clone());
                let file = files.get(usize::try_from(rng.below(2 * files.len() as u64)).unwrap_or(0));
                let ino = file.filter(|_| !is_first).map_or(Ino::ROOT, |(_, ino)| *ino);
                let change =
                    if is_first { cold(settings.code, 0, None) } else { any_change(&mut rng, settings.code) };
                let done = set_tree(&mut operator, ino, std::slice::from_ref(&change)).await;
                shared.act(|world| {
                    world.note([120, ino.0, 0], || format!("goal set {ino} {change}: {done:?}"))
                });
                is_first &= done != Ok(true);
                shared.sleep_us(if is_first { RETRY_US } else { 200_000 + rng.below(4_000_000) }).await;
            }
        };
        tokio::select! {
            biased;
            _ = &mut new.killed => {}
            () = orders => {}
        }
        shared.act(|world| world.is_alive(new.node).then(|| world.stop(new.node, false)));
    }
}

fn any_change(rng: &mut Rng, widest: Code) -> Setting {
    let class = CLASSES.get(usize::try_from(rng.below(4)).unwrap_or(0)).map(|class| (*class).to_owned());
    let data = if rng.coin() { widest.data } else { 2 };
    match rng.below(6) {
        0 => Setting::Cold(None),
        1 => Setting::Class(class),
        _ => cold(Code { data, ..widest }, rng.below(2), class),
    }
}

/// Applies changes to a file or a tree. Returns false if the master refuses them.
async fn set_tree(operator: &mut Operator, ino: Ino, changes: &[Setting]) -> Result<bool, NetError> {
    let request = |ino, below| SetStorage { ino, goal: None, changes: changes.to_vec(), below };
    let mut dirs = vec![ino; usize::from(ino == Ino::ROOT)];
    let mut is_accepted = operator.request(&request(ino, None)).await?.refused.is_none();
    while let Some(ino) = dirs.pop() {
        let mut below = Some(0);
        while below.is_some() && is_accepted {
            let set = operator.request(&request(ino, below)).await?;
            dirs.extend(set.inner);
            (below, is_accepted) = (set.next, set.refused.is_none());
        }
    }
    Ok(is_accepted)
}

/// Gives all files the layout in which the run ends, and no class. Returns false if the master refuses.
pub(super) async fn settle(operator: &mut Operator, settings: Settings) -> Result<bool, NetError> {
    let layout = if settings.stays_cold { cold(settings.code, 0, None) } else { Setting::Cold(None) };
    set_tree(operator, Ino::ROOT, &[layout, Setting::Class(None)]).await
}
