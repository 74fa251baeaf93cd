//! Connects the log mirror's task to the server's clock, sockets and threads.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::{CallError, Conn, Endpoint, Hello, Masters, Reply, port};
use dfs_proto::group::MasterAddr;
use dfs_proto::request::Request;
use dfs_proto::units::Micros;
use tokio::sync::watch;

use super::server::Server;
use super::startup::{Ids, disk_ix};
use crate::clock;
use crate::config::Config;
use crate::log_mirror::{MirrorHost, raise_mark};
use crate::store::Mhwm;

pub(crate) struct RealHost {
    server: Arc<Server>,
    masters: watch::Receiver<Vec<MasterAddr>>,
    hello: Hello,
    spread: usize,
    scrub_period_ms: u64,
}

impl RealHost {
    pub(crate) fn new(
        server: &Arc<Server>,
        config: &Config,
        ids: Ids,
        masters: &Masters,
        hello: Hello,
    ) -> RealHost {
        let (spread, scrub_period_ms) = (usize::from(ids.server.0.to_le_bytes()[0]), config.scrub_period_ms);
        RealHost { server: Arc::clone(server), masters: masters.learned(), hello, spread, scrub_period_ms }
    }
}

impl MirrorHost for RealHost {
    type Conn = Conn;

    fn now(&self) -> Micros {
        clock::now()
    }

    async fn sleep(&self, pause: Duration) {
        tokio::time::sleep(pause).await;
    }

    fn masters(&self) -> Vec<MasterAddr> {
        self.masters.borrow().clone()
    }

    fn spread(&self) -> usize {
        self.spread
    }

    async fn dial(&self, address: &str, limit: Duration) -> Result<Conn, String> {
        let endpoint = Endpoint::parse(address, port::MASTER).map_err(|error| error.to_string())?;
        Ok(Conn::dial(&endpoint, &self.hello, limit).await.map_err(|error| error.to_string())?.0)
    }

    fn close(&self, conn: &Conn) {
        conn.close();
    }

    async fn call<R: Request>(
        &self,
        conn: &Conn,
        request: &R,
        limit: Duration,
    ) -> Result<Reply<R::Reply>, CallError> {
        conn.call(request, limit).await
    }

    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        Ok(tokio::task::spawn_blocking(work).await?)
    }

    fn scrub_period_ms(&self) -> u64 {
        self.scrub_period_ms
    }

    fn is_idle(&self, disk_index: usize) -> bool {
        self.server.disk(disk_ix(disk_index)).is_some_and(|disk| disk.is_idle())
    }

    fn record_durable(&self, disk_index: usize, mirrored: Mhwm) {
        let Some(disk) = self.server.disk(disk_ix(disk_index)) else { return };
        if let Err(error) = raise_mark(&disk.store, self.server.with_core(|core| core.high_water()), mirrored)
        {
            log::warn!(disk:% = disk.path.display(); "{error}");
        }
    }
}
