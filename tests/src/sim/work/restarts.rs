//! A program whose client hands over to a successor between two calls, with a data file and a lock file open.
//!
//! The oracles of the data and lock programs judge it: a restart must change nothing that they can see. The client also
//! crashes after closing its files, and a later `fsync` must still cover what it wrote.

use std::sync::Arc;
use std::time::Duration;

use dfs_client::net::Net;
use dfs_client::{Client, Config, FileHandle, Handover, NoUpcalls, QueueAtRisk, Successor};
use dfs_sim_disk::Rng;
use tokio::sync::mpsc::unbounded_channel;

use super::super::client::SimNet;
use super::super::fabric::Node;
use super::{Program, data, locks, release_closed, within};

/// As in a mount, a restart that finds no quiet moment is abandoned.
const QUIESCE_LIMIT_US: u64 = 5_000_000;
/// The longest time without a client. It exceeds the metadata lease, so other clients proceed meanwhile.
const GAP_MAX_US: u64 = 3_000_000;

pub(super) async fn run(mut program: Program, node: Node, config: Config) {
    while !program.is_quiet() {
        let Some(mut open) = data::open(&mut program).await else {
            program.pause().await;
            continue;
        };
        let mut locked = locks::open(&mut program).await;
        for _ in 0..=program.below(12) {
            if program.is_quiet() || data::step(&mut program, &open).await == data::Next::Close {
                break;
            }
            if let Some((file, handle)) = &locked
                && !locks::step(&mut program, node, *file, handle).await
            {
                break;
            }
            if program.below(3) == 0 {
                let mut files = vec![&mut open.handle];
                files.extend(locked.as_mut().map(|(_, handle)| handle));
                restart(&mut program, node, &config, files).await;
            }
            program.pause().await;
        }
        data::close(&mut program, open).await;
        if let Some((_, handle)) = locked {
            locks::close(&program, handle).await;
        }
        if program.below(3) == 0 {
            crash(&mut program, node, &config).await;
        }
    }
    _ = program.client.shutdown(Duration::from_secs(20)).await;
}

/// Replaces the program's client and its handles, unless the client cannot hand over now.
async fn restart(program: &mut Program, node: Node, config: &Config, files: Vec<&mut FileHandle>) {
    let (shared, old) = (Arc::clone(&program.shared), program.client.clone());
    let open: Vec<FileHandle> = files.iter().map(|file| (**file).clone()).collect();
    let quiesced = within(&shared, QUIESCE_LIMIT_US, old.quiesce()).await;
    let Some(handover) = quiesced.ok().and_then(|()| old.hand_over(&open).ok()) else { return };
    if program.below(8) == 0 {
        // The successor could not be executed.
        return old.reconnect();
    }
    shared.act(|world| world.successors.handovers += 1);
    replace(program, node, config, handover, files).await;
}

/// Replaces a client that has no buffered writes. Its successor gets only what a mount keeps in its records.
async fn crash(program: &mut Program, node: Node, config: &Config) {
    let old = &program.client;
    // This disconnects it without a word to the master.
    if old.hand_over(&[]).is_err() {
        return;
    }
    let files = program.shared.act(|world| world.files.clone());
    let risks = files.iter().flat_map(|(_, ino)| old.sync_risks(*ino).into_iter().map(|risk| (*ino, risk)));
    let handover =
        Handover::after_crash(old.session(), &[], &risks.collect::<Vec<_>>(), QueueAtRisk::default());
    program.shared.act(|world| world.successors.takeovers += 1);
    replace(program, node, config, handover, Vec::new()).await;
}

async fn replace(
    program: &mut Program,
    node: Node,
    config: &Config,
    handover: Handover,
    files: Vec<&mut FileHandle>,
) {
    let shared = Arc::clone(&program.shared);
    _ = program.client.shutdown(Duration::ZERO).await;
    let most = if program.below(8) == 0 { GAP_MAX_US } else { 20_000 };
    shared.sleep_us(program.below(most)).await;

    let net = SimNet::new(Arc::clone(&shared), node);
    let Successor { client, files: inherited } =
        Client::inherit(config.clone(), net, Arc::new(NoUpcalls), handover);
    super::super::caches::attach(&shared, node, &client);
    files.into_iter().zip(&inherited).for_each(|(file, new)| *file = new.clone());
    let (closed, receiver) = unbounded_channel();
    let releases =
        release_closed(Arc::clone(&shared), client.clone(), Rng::new(program.rng.bits()), receiver);
    tokio::spawn(program.net().schedule(releases));
    (program.client, program.closed) = (client, closed);
    inherited.get(1).into_iter().for_each(|handle| locks::inherit(program, handle));
    program.client.reconnect();
    shared.act(|world| {
        world.note([119, program.actor.client.into(), 0], || format!("{node:?} has a new client"));
    });
}
