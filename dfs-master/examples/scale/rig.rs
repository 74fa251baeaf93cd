//! The running cluster: masters, simulated machines, and a steady load whose longest wait is measured.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use dfs_master::core::placement::Rng;
use dfs_proto::admin::{ClusterReport, ClusterStatus};
use dfs_proto::conn::{Conn, Hello, Keyring, LeaderDial, Masters, Role};
use dfs_proto::request::Request;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

use crate::client::Client;
use crate::fleet::Fleet;
use crate::group::{Group, Master};
use crate::link::LIMIT;
use crate::seed::Layout;
use crate::server;

/// The longest wait for any result.
pub(crate) const PATIENCE: Duration = Duration::from_hours(1);
/// The interval between the starts of two machines. A master accepts 200 handshakes a second from one address.
const START_PAUSE: Duration = Duration::from_millis(6);
/// The steady load has this many operations in flight at most, each after this pause.
const STREAMS: u64 = 10;
const THINK: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Rig {
    pub(crate) group: Group,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) clients: Vec<Arc<Client>>,
    pub(crate) server_tasks: Vec<JoinHandle<()>>,
    pub(crate) client_tasks: Vec<JoinHandle<()>>,
    /// Those of the servers and of the clients.
    keyrings: Option<[Keyring; 2]>,
    /// How often the machines were started.
    starts: u64,
    admin: LeaderDial,
    leader: Option<Conn>,
}

/// Random clients that create and read files.
#[derive(Debug)]
pub(crate) struct Load {
    streams: JoinSet<anyhow::Result<Duration>>,
    is_over: Arc<AtomicBool>,
}

impl Load {
    /// Returns the longest operation. Fails if any has failed.
    pub(crate) async fn finish(self) -> anyhow::Result<Duration> {
        self.is_over.store(true, Relaxed);
        let streams = self.streams.join_all().await;
        streams.into_iter().try_fold(Duration::ZERO, |longest, took| Ok(longest.max(took?)))
    }
}

impl Rig {
    pub(crate) fn new(group: Group, layout: Layout, clients: usize) -> anyhow::Result<Rig> {
        let credential = group.admin_credential();
        let hello = Hello::new(Role::Tool, "scale", None)
            .with_keyring(&dfs_auth::keyring(Some(&credential), &credential)?);
        Ok(Rig {
            group,
            fleet: Arc::new(Fleet::new(layout)),
            clients: std::iter::repeat_with(Arc::default).take(clients).collect(),
            server_tasks: Vec::new(),
            client_tasks: Vec::new(),
            keyrings: None,
            starts: 0,
            admin: LeaderDial::calls_only(hello, LIMIT),
            leader: None,
        })
    }

    /// Sends an admin's request to the leader.
    pub(crate) async fn call<R: Request>(&mut self, request: &R) -> anyhow::Result<R::Reply> {
        let conn = match self.leader.take().filter(|conn| !conn.is_closed()) {
            Some(conn) => conn,
            None => Masters::new(self.group.list()).connect(&self.admin).await?.0,
        };
        Ok(self.leader.insert(conn).call(request, 6 * LIMIT).await?.body)
    }

    /// Returns the leader's position in the group.
    pub(crate) async fn leader(&mut self) -> anyhow::Result<usize> {
        self.until(|_, _| true).await?;
        let address = self.leader.as_ref().context("no leader")?.peer().addr.to_string();
        self.group.masters.iter().position(|master| master.address == address).context("unknown leader")
    }

    /// Waits for a leader whose status satisfies `is_reached`.
    pub(crate) async fn until(
        &mut self,
        is_reached: impl Fn(&Rig, &ClusterReport) -> bool,
    ) -> anyhow::Result<ClusterReport> {
        let began = Instant::now();
        loop {
            self.group.masters.iter_mut().try_for_each(Master::check)?;
            match self.call(&ClusterStatus {}).await {
                Ok(status) if is_reached(self, &status) => return Ok(status),
                Ok(status) => {
                    ensure!(status.hold.is_none() && began.elapsed() < PATIENCE, "stuck at {status:?}")
                }
                Err(error) => ensure!(began.elapsed() < PATIENCE, error),
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    pub(crate) async fn await_voters(&mut self, count: usize) -> anyhow::Result<()> {
        let is_reached = |_: &Rig, status: &ClusterReport| {
            let voters = status.group.iter().flat_map(|group| group.voters());
            voters.filter(|master| master.up == Some(true) && !master.catching_up).count() == count
        };
        self.until(is_reached).await.map(drop)
    }

    pub(crate) fn running_servers(&self) -> usize {
        self.server_tasks.iter().filter(|task| !task.is_finished()).count()
    }

    pub(crate) async fn await_machines(&mut self) -> anyhow::Result<()> {
        let is_reached = |rig: &Rig, status: &ClusterReport| {
            status.servers_up as usize == rig.running_servers()
                && rig.clients.iter().all(|it| it.is_connected())
        };
        self.until(is_reached).await.map(drop)
    }

    /// Starts all servers, and then all clients. A client that has run before resumes its session.
    pub(crate) async fn start_machines(&mut self) -> anyhow::Result<()> {
        let cluster = Some(self.until(|_, _| true).await?.cluster);
        let [of_servers, of_clients] = match self.keyrings.take() {
            Some(keyrings) => keyrings,
            None => [self.group.keyring("chunkserver").await?, self.group.keyring("client").await?],
        };
        self.starts += 1;
        let mut turns = tokio::time::interval(START_PAUSE);
        turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for index in 0..self.fleet.layout.servers {
            let hello =
                Hello::new(Role::ChunkServer, format!("chunk{index}"), cluster).with_keyring(&of_servers);
            let run = server::run(
                Arc::clone(&self.fleet),
                (index, self.starts),
                Masters::new(self.group.list()),
                hello,
            );
            self.server_tasks.push(tokio::spawn(run));
            turns.tick().await;
        }
        for (index, client) in self.clients.iter().enumerate() {
            let hello = Hello::new(Role::Client, format!("client{index}"), cluster).with_keyring(&of_clients);
            self.client_tasks
                .push(tokio::spawn(Arc::clone(client).run(Masters::new(self.group.list()), hello)));
            turns.tick().await;
        }
        self.keyrings = Some([of_servers, of_clients]);
        self.await_machines().await
    }

    /// Starts the steady load on the first half of the clients. They read the second half of the files, which no phase deletes.
    pub(crate) fn load(&self) -> Load {
        let (mut streams, is_over) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
        for stream in 0..STREAMS {
            let clients = self.clients[..self.clients.len() / 2].to_vec();
            let (fleet, is_over) = (Arc::clone(&self.fleet), Arc::clone(&is_over));
            streams.spawn(async move {
                let (mut rng, mut longest) = (Rng(getrandom::u64()?), Duration::ZERO);
                while !is_over.load(Relaxed) {
                    let (client, began, half) =
                        (&clients[rng.below(clients.len())], Instant::now(), fleet.layout.files / 2);
                    if stream % 2 == 0 {
                        client.create(&fleet).await?
                    } else {
                        client.read(half + rng.draw() % half).await?
                    }
                    longest = longest.max(began.elapsed());
                    sleep(THINK).await;
                }
                Ok(longest)
            });
        }
        Load { streams, is_over }
    }
}
