//! Keeps the pools of files under byte quotas, and returns their allowances when they expire or are recalled.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::protect::{PoolId, PoolUse, QuotaNotice, ReturnAllowances};

use crate::deadline::Until;
use crate::inode::{Inode, Pool};
use crate::io::Io;
use crate::net::{LinkId, Net};
use crate::rpc::Scope;

pub(super) type Pools = BTreeMap<PoolId, Arc<Pool>>;

impl<N: Net> Io<N> {
    /// Returns the shared pool with this id, or without one a pool for one file.
    pub(crate) fn pool(&self, id: Option<PoolId>) -> Arc<Pool> {
        let new = || Arc::new(Pool::new(id));
        id.map_or_else(new, |id| Arc::clone(self.pools.lock().entry(id).or_insert_with(new)))
    }

    /// Returns the bytes that a shared pool's files have accepted, and that the master does not count yet.
    pub(super) fn pool_use(&self, pool: &Arc<Pool>) -> Option<PoolUse> {
        let of_file = |inode: &Arc<Inode>| {
            let state = inode.lock();
            if state.budget.is_in(pool) { state.uncommitted() } else { 0 }
        };
        let uncommitted = || self.inodes.all().iter().map(of_file).fold(0, u64::saturating_add);
        pool.id.map(|pool| PoolUse { pool, uncommitted: uncommitted() })
    }

    pub(crate) fn quotas_changed(self: &Arc<Self>, link: LinkId, notice: QuotaNotice) {
        for (ino, id) in notice.files {
            if let Some(inode) = self.inodes.get(ino) {
                inode.lock().budget.pool = Some(self.pool(id));
            }
        }
        for id in notice.recall {
            let pool = self.pool(Some(id));
            pool.revoke();
            self.env.spawn(Arc::clone(self).recall_pool(link, pool));
        }
        if !notice.flush.is_empty() {
            self.env.spawn(Arc::clone(self).flush_for_master(link, notice.flush));
        }
    }

    async fn recall_pool(self: Arc<Self>, link: LinkId, pool: Arc<Pool>) {
        // Other clients can use the spare bytes before the flush ends.
        if self.return_allowance(link, &pool).await == Some(0) {
            return;
        }
        let Ok(_turn) = pool.flush_turn.try_lock() else { return };
        let mut inodes = self.inodes.all();
        inodes.retain(|inode| inode.lock().budget.is_in(&pool));
        self.dirs.send_now();
        self.flush_all(inodes).await;
        self.return_allowance(link, &pool).await;
    }

    async fn flush_for_master(self: Arc<Self>, link: LinkId, flushed: Vec<Ino>) {
        let mut inodes: Vec<_> = flushed.iter().filter_map(|ino| self.inodes.get(*ino)).collect();
        inodes.retain(|inode| !inode.lock().is_flushed());
        if !inodes.is_empty() {
            // Send an empty reply before the flush: the master waits longer for a client that has responded.
            self.send_return(link, &ReturnAllowances::default()).await;
            self.flush_all(inodes).await;
        }
        self.send_return(link, &ReturnAllowances { pools: Vec::new(), flushed }).await;
    }

    /// Flushes files in parallel. Their handles report any failure.
    pub(crate) async fn flush_all(self: &Arc<Self>, inodes: Vec<Arc<Inode>>) {
        let mut tasks = self.spawn_flushes(inodes.into_iter());
        while let Some(flushed) = tasks.join_next().await {
            if let Ok(Err(error)) = flushed {
                log::debug!("cannot flush a file for a quota: {error}");
            }
        }
    }

    /// Ends a pool's allowance, and reports its uncommitted bytes. Returns them if the master has answered.
    async fn return_allowance(&self, link: LinkId, pool: &Arc<Pool>) -> Option<u64> {
        let _turn = pool.turn.lock().await;
        pool.revoke();
        self.report_use(link, pool, self.pool_use(pool)?).await
    }

    /// Reports a quota pool's use to the master, and returns its uncommitted bytes if the master replied. The caller holds the pool's turn.
    async fn report_use(&self, link: LinkId, pool: &Pool, used: PoolUse) -> Option<u64> {
        let has_reply =
            self.send_return(link, &ReturnAllowances { pools: vec![used], flushed: Vec::new() }).await;
        pool.set_reserved_on((!has_reply || used.uncommitted > 0).then_some(link));
        has_reply.then_some(used.uncommitted)
    }

    /// Sends the message once, unless the link has changed: the next master may not know it. A master repeats its recalls.
    async fn send_return(&self, link: LinkId, request: &ReturnAllowances) -> bool {
        let until = Until::within(self.env.config.master_deadline);
        self.session.view().link == Some(link)
            && matches!(self.rpc.apply_once(request, Scope::Any, until, drop).await, Ok(Some(())))
    }

    /// Returns the expired allowances, so that no other client waits for this one if it dies. Drops unused pools.
    pub(crate) fn sweep_pools(self: &Arc<Self>) {
        let (now, link) = (self.env.now(), self.session.view().link);
        let is_reserved = |pool: &Pool| link.is_some() && pool.reserved_on() == link;
        let expired: Vec<Arc<Pool>> = {
            let mut pools = self.pools.lock();
            pools.retain(|_, pool| Arc::strong_count(pool) > 1 || is_reserved(pool));
            pools.values().filter(|pool| is_reserved(pool) && pool.has_expired(now)).cloned().collect()
        };
        for (pool, link) in expired.into_iter().zip(link.into_iter().cycle()) {
            let io = Arc::clone(self);
            self.env.spawn(async move {
                let Ok(_turn) = pool.turn.try_lock() else { return };
                if pool.has_expired(io.env.now())
                    && let Some(used) = io.pool_use(&pool).filter(|used| used.uncommitted == 0)
                {
                    io.report_use(link, &pool, used).await;
                }
            });
        }
    }
}
