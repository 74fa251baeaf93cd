//! Tests the pool: one main connection per address, bulk connections, one dial at a time, and backoff after failures.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::{CallError, CallsOnly, Conn, ConnError, PeerAddr, Pool, Timeouts};
use dfs_proto::frame::Frame;
use tokio::task::JoinSet;

use crate::support::{SOON, Served, act, hello, request_for, serve, serve_at, until};

fn pool() -> Arc<Pool> {
    Arc::new(Pool::new(hello(), Arc::new(CallsOnly), SOON))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_callers_share_one_dial() {
    let served = serve().await;
    let pool = pool();
    assert!(pool.live(&served.addr).is_none());
    let mut callers = JoinSet::new();
    for _ in 0..50 {
        let (pool, addr) = (Arc::clone(&pool), served.addr.clone());
        callers.spawn(async move { pool.get(&addr).await.unwrap().id() });
    }
    let ids: std::collections::BTreeSet<u64> = callers.join_all().await.into_iter().collect();
    assert_eq!(ids.len(), 1);
    until(|| served.echo.opened.lock().unwrap().len() == 1).await;
    assert!(pool.live(&served.addr).is_some());
}

#[tokio::test]
async fn closed_connection_is_replaced() {
    let served = serve().await;
    let pool = pool();
    let first = pool.get(&served.addr).await.unwrap();
    served.their_end().await.close();
    first.wait_closed().await;
    let second = pool.get(&served.addr).await.unwrap();
    assert_ne!(first.id(), second.id());
    pool.forget(&served.addr);
    assert!(second.is_closed());
    let third = pool.get(&served.addr).await.unwrap();
    pool.close_all();
    assert!(third.is_closed());
}

#[tokio::test]
async fn failing_address_is_retried_after_backoff() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let addr = PeerAddr::Unix(path.clone());
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let pool = pool();
    assert!(pool.get(&addr).await.unwrap_err().proves_death());
    let error = pool.get(&addr).await.unwrap_err();
    assert!(matches!(error, ConnError::BackedOff { .. }), "{error}");
    assert!(!error.proves_death(), "a cached failure does not prove death");

    let served = serve_at(&addr).await;
    for _ in 0..100 {
        match pool.get(&addr).await {
            Ok(_) => break,
            Err(ConnError::BackedOff { retry_in, .. }) => {
                assert!(retry_in <= Duration::from_secs(1));
                tokio::time::sleep(retry_in).await;
            }
            Err(other) => panic!("{other}"),
        }
    }
    until(|| served.echo.opened.lock().unwrap().len() == 1).await;
}

#[tokio::test]
async fn abandoned_dial_reports_to_next_caller() {
    let unresponsive = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = PeerAddr::Tcp(unresponsive.local_addr().unwrap());
    let pool = Pool::new(hello(), Arc::new(CallsOnly), Duration::from_millis(100));
    assert!(tokio::time::timeout(Duration::from_millis(20), pool.get(&addr)).await.is_err());
    let error = pool.get(&addr).await.unwrap_err();
    assert!(matches!(error, ConnError::TimedOut { .. }), "{error}");
    let error = pool.get(&addr).await.unwrap_err();
    assert!(matches!(error, ConnError::BackedOff { .. }), "{error}");
}

const MIB: usize = 1 << 20;

async fn transfer(pool: &Pool, main: &Conn, act: u64, bytes: usize) -> Result<Frame, CallError> {
    pool.transfer(main, (request_for(act), bytes), Timeouts::while_moving(SOON)).await
}

/// Sends large requests until one takes a bulk connection. Returns the main connection, and the server's ends of both.
async fn with_bulk_connection(pool: &Pool, served: &Served) -> (Conn, Vec<Conn>) {
    let main = pool.get(&served.addr).await.unwrap();
    let received =
        || served.echo.opened.lock().unwrap().get(1).map(|bulk| bulk.tcp_info().unwrap().tcpi_bytes_received);
    let (mut first, end) = (None, tokio::time::Instant::now() + SOON);
    while first == received() || first.is_none() {
        assert!(tokio::time::Instant::now() < end, "no request has taken a second connection");
        first = received();
        transfer(pool, &main, act::ECHO, MIB).await.unwrap();
    }
    (main, served.echo.opened.lock().unwrap().clone())
}

#[tokio::test]
async fn only_a_stream_gets_a_second_connection() {
    let (served, pool) = (serve().await, pool());
    let main = pool.get(&served.addr).await.unwrap();
    for bytes in [MIB, MIB].into_iter().chain([MIB / 4 - 1; 100]) {
        transfer(&pool, &main, act::ECHO, bytes).await.unwrap();
    }
    assert_eq!(served.echo.opened.lock().unwrap().len(), 1);
    let (main, theirs) = with_bulk_connection(&pool, &served).await;
    // The request shows its connection by closing it.
    assert!(matches!(transfer(&pool, &main, act::CLOSE, MIB / 4).await, Err(CallError::Closed)));
    assert_eq!(theirs.iter().map(Conn::is_closed).collect::<Vec<_>>(), [false, true]);
    transfer(&pool, &main, act::ECHO, MIB).await.unwrap();
}

#[tokio::test]
async fn bulk_connection_finishes_its_requests_after_the_main_one_has_closed() {
    let (served, pool) = (serve().await, pool());
    let (main, theirs) = with_bulk_connection(&pool, &served).await;
    let reply_late = async {
        until(|| !served.echo.held.lock().unwrap().is_empty()).await;
        theirs[0].close();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        served.echo.held.lock().unwrap().pop().unwrap().send(request_for(act::ECHO));
    };
    tokio::join!(transfer(&pool, &main, act::HOLD, MIB), reply_late).0.unwrap();
    until(|| theirs[1].is_closed()).await;
}

#[tokio::test]
async fn closing_the_pool_fails_requests_on_bulk_connections() {
    let (served, pool) = (serve().await, pool());
    let (main, _) = with_bulk_connection(&pool, &served).await;
    let close = async {
        until(|| !served.echo.held.lock().unwrap().is_empty()).await;
        pool.close_all();
    };
    assert!(matches!(tokio::join!(transfer(&pool, &main, act::HOLD, MIB), close).0, Err(CallError::Closed)));
}
