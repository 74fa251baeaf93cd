//! A program whose client crashes with changes in its queue. The successor must send them, and nothing that a sync of the whole
//! client has covered may be lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::{
    Ack, Changed, Client, Config, Error, Handover, QueueAtRisk, Queueing, Result, SavedQueue, Upcalls,
};
use dfs_proto::ids::{Ino, LogIndex, RequestId, Term};
use parking_lot::Mutex;

use super::super::client::SimNet;
use super::{BOTH, Program, READ, ROOT, make_directory, within};

/// Keeps the queue as a mount's saved state does.
#[derive(Debug, Default)]
struct Saved(Mutex<SavedQueue>);

impl Upcalls for Saved {
    fn invalidate(&self, _: Ino, _: Ack) {}

    fn changed(&self, _: Changed, _: Ack) {}

    fn forget_all(&self, _: Ack) {}

    fn groups(&self, _: u32) -> Option<Vec<u32>> {
        None
    }

    fn change_queued(&self, number: u64, encode: &dyn Fn() -> Vec<u8>) -> bool {
        let mut queue = self.0.lock();
        queue.changes.push((number, encode()));
        queue.last = queue.last.max(number);
        true
    }

    fn changes_sent(&self, number: u64, request: RequestId) {
        let mut queue = self.0.lock();
        (queue.sent, queue.request) = (number, request);
    }

    fn changes_follow(&self, term: Term, index: LogIndex) {
        self.0.lock().seen = (term, index);
    }

    fn changes_resolved(&self, number: u64) -> bool {
        let mut queue = self.0.lock();
        queue.resolved = number;
        queue.changes.retain(|(queued, _)| *queued > number);
        true
    }
}

/// The program, with the parts of its current client.
struct Process {
    program: Program,
    config: Config,
    net: SimNet,
    saved: Arc<Saved>,
    /// The files that a sync has covered, with their contents.
    synced: Vec<(Vec<u8>, Bytes)>,
}

pub(super) async fn run(mut program: Program, config: Config) {
    let (net, saved) = (program.net(), Arc::new(Saved::default()));
    let Ok(client) = Client::connect(config.clone(), net.clone(), saved.clone()).await else { return };
    client.lease_directories(Queueing::Changes);
    program.client = client;
    let mut process = Process { program, config, net, saved, synced: Vec::new() };
    let name = format!("crashes-{}", process.program.actor.client);
    if let Some(dir) = make_directory(&process.program.client, name.as_bytes()).await {
        let mut round = 0;
        while !process.program.is_quiet() && process.run_round(dir, round).await.is_ok() {
            round += 1;
            let us = process.program.below(1_000_000);
            process.program.shared.sleep_us(us).await;
        }
    }
    _ = process.program.client.shutdown(Duration::from_secs(20)).await;
}

impl Process {
    async fn run_round(&mut self, dir: Ino, round: u32) -> Result<()> {
        let (client, shared) = (self.program.client.clone(), Arc::clone(&self.program.shared));
        let tails_lost = || shared.act(|world| world.tails_lost);
        let before = (client.session(), tails_lost());
        if self.program.below(3) == 0 {
            self.write_and_sync(dir, round).await?;
        }
        let mut exists = BTreeMap::new();
        for _ in 0..=self.program.below(24) {
            let name = format!("{round}-{}", self.program.below(12)).into_bytes();
            if exists.get(&name) == Some(&true) {
                client.rmdir(dir, &name, ROOT).await?;
                exists.insert(name, false);
            } else {
                client.mkdir(dir, &name, 0o755, ROOT).await?;
                exists.insert(name, true);
            }
            if self.program.below(3) == 0 {
                self.program.pause().await;
            }
        }
        let had_queue = self.crash().await;
        let successor = self.program.client.clone();
        successor.fsyncdir(&successor.opendir(dir)).await?;
        for (name, exists) in exists {
            let found = match successor.lookup(dir, &name, ROOT).await {
                Err(Error::NotFound) => false,
                found => found.map(|_| true)?,
            };
            // The crashed client could have reported these losses, and this program keeps no record of that.
            if found != exists && before == (client.session(), tails_lost()) {
                self.violate(format!(
                    "a crash has undone the change of {:?}",
                    String::from_utf8_lossy(&name)
                ));
            }
        }
        shared.act(|world| world.successors.queues_sent += u64::from(had_queue));
        self.check_synced(dir).await
    }

    /// Replaces the client. Returns whether it had changes in its queue.
    async fn crash(&mut self) -> bool {
        let (old, queue) = (self.program.client.clone(), self.saved.0.lock().clone());
        let had_queue = queue.last > queue.resolved;
        self.net.crash();
        let handover =
            Handover::after_crash(old.session(), &[], &[], QueueAtRisk::default()).with_queue(queue.clone());
        // This ends its timers.
        _ = within(&self.program.shared, 1_000, old.shutdown(Duration::ZERO)).await;
        (self.net, self.saved) = (self.program.net(), Arc::new(Saved(Mutex::new(queue))));
        let client =
            Client::inherit(self.config.clone(), self.net.clone(), self.saved.clone(), handover).client;
        client.lease_directories(Queueing::Changes);
        client.reconnect();
        self.program.client = client;
        had_queue
    }

    async fn write_and_sync(&mut self, dir: Ino, round: u32) -> Result<()> {
        let (client, name) = (self.program.client.clone(), format!("file-{round}").into_bytes());
        let len = 1 + self.program.below(2 * self.program.geometry.request_bytes());
        let bytes: Bytes = (0..len).map(|at| (at % 251).to_le_bytes()[0] | 1).collect();
        let (_, file) = client.create(dir, &name, 0o644, BOTH, true, false, ROOT).await?;
        let written = async {
            client.write(&file, 0, bytes.clone(), false).await?;
            client.flush(&file).await
        };
        let written = written.await;
        client.release(file);
        written.and(client.sync_all(None).await)?;
        self.synced.push((name, bytes));
        Ok(())
    }

    /// Reads one of the synced files.
    async fn check_synced(&mut self, dir: Ino) -> Result<()> {
        let at = usize::try_from(self.program.below(self.synced.len() as u64 + 1)).unwrap_or(0);
        let Some((name, bytes)) = self.synced.get(at) else { return Ok(()) };
        let client = &self.program.client;
        let read = async {
            let file = client.open(client.lookup(dir, name, ROOT).await?.ino, READ, false, ROOT).await?;
            let read = client.read(&file, 0, u32::try_from(bytes.len() + 1).unwrap_or(u32::MAX)).await;
            client.release(file);
            read
        };
        match read.await {
            Ok(read) if read == bytes => {}
            Ok(_) | Err(Error::NotFound) => {
                self.violate(format!("{:?} has lost synced data", String::from_utf8_lossy(name)))
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn violate(&self, what: String) {
        self.program.shared.act(|world| world.violate("crash", what));
    }
}
