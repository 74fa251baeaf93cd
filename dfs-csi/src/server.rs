//! Starts each process's services on Unix sockets, and stops on a signal.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use dfs_daemon::kernel::{Feature, Kernel};
use dfs_daemon::sockets::remove_stale;
use tokio::net::UnixListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;

use crate::config::{ControllerArgs, NodeArgs};
use crate::controller::{Connector, Controller};
use crate::identity::Identity;
use crate::node::Node;
use crate::proto::csi::controller_server::ControllerServer;
use crate::proto::csi::identity_server::IdentityServer;
use crate::proto::csi::node_server::NodeServer;
use crate::proto::registration::registration_server::RegistrationServer;
use crate::registration::{self, Registration};

pub(crate) async fn run_controller(args: ControllerArgs) -> anyhow::Result<()> {
    Kernel::running().admit(&[])?;
    let mut server = Server::new()?;
    let connector = Arc::new(Connector::new(args.master, args.credential)?);
    let identity = Identity { name: args.common.name, connector: Some(Arc::clone(&connector)) };
    let routes = Routes::new(IdentityServer::new(identity))
        .add_service(ControllerServer::new(Controller::new(Arc::clone(&connector))));
    server.listen(&args.common.endpoint, routes)?;
    // Only now, because a process that finds the socket in use must not disturb its owner's work.
    tokio::spawn(crate::controller::reap(Arc::clone(&connector)));
    let result = server.run().await;
    connector.close().await;
    result
}

/// Runs the node plugin. Nothing here waits for the mount, which blocks while its client is being replaced.
pub(crate) async fn run_node(args: NodeArgs) -> anyhow::Result<()> {
    Kernel::running().admit(&[Feature::Openat2])?;
    let mut server = Server::new()?;
    let mount = std::path::absolute(&args.mount).context("invalid --mount")?;
    if let Some(path) = &args.fd_store {
        dfs_daemon::fd_store::serve(path).with_context(|| format!("cannot listen on {}", path.display()))?;
    }
    let identity = Identity { name: args.common.name.clone(), connector: None };
    let routes = Routes::new(IdentityServer::new(identity))
        .add_service(NodeServer::new(Node::new(args.node_id, mount)));
    server.listen(&args.common.endpoint, routes)?;
    // Last, because the kubelet calls the endpoint as soon as this socket appears.
    if let Some((socket, endpoint)) = args.registration_socket.zip(args.kubelet_endpoint) {
        registration::check_socket_name(&socket);
        let registration = Registration { name: args.common.name, endpoint };
        server.listen(&socket, Routes::new(RegistrationServer::new(registration)))?;
    }
    server.run().await
}

/// Dropping it removes the sockets, which makes the kubelet deregister the driver.
struct Server {
    terminate: Signal,
    interrupt: Signal,
    sockets: Vec<PathBuf>,
    listeners: JoinSet<Result<(), tonic::transport::Error>>,
}

impl Server {
    fn new() -> io::Result<Server> {
        Ok(Server {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            sockets: Vec::new(),
            listeners: JoinSet::new(),
        })
    }

    fn listen(&mut self, path: &Path, routes: Routes) -> anyhow::Result<()> {
        let listener = remove_stale(path).and_then(|()| UnixListener::bind(path));
        let listener = listener.with_context(|| format!("cannot listen on {}", path.display()))?;
        self.sockets.push(path.to_owned());
        let router = tonic::transport::Server::builder().add_routes(routes);
        self.listeners.spawn(router.serve_with_incoming(UnixListenerStream::new(listener)));
        log::info!("listening on {}", path.display());
        Ok(())
    }

    /// Serves until a signal arrives. Calls in progress are not awaited, because their callers repeat them.
    async fn run(mut self) -> anyhow::Result<()> {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            Some(ended) = self.listeners.join_next() => {
                ended?.context("cannot serve gRPC")?;
                anyhow::bail!("cannot serve gRPC: a socket was closed");
            }
        }
        log::info!("stopping");
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for path in &self.sockets {
            if let Err(error) = std::fs::remove_file(path) {
                log::warn!("cannot remove {}: {error}", path.display());
            }
        }
    }
}
