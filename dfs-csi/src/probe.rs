//! `dfs-csi probe`: calls a running driver's `Probe` for the kubelet, whose own gRPC probes cannot use a Unix socket.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use prost::Message;
use prost::bytes::Bytes;
use tokio::net::UnixStream;
use tonic::codegen::http::Request;
use tonic::{Code, Status};

use crate::config::ProbeArgs;
use crate::proto::csi::ProbeResponse;

const LIMIT: Duration = Duration::from_secs(8);
/// The flag and the length that precede a gRPC message. Alone, they are the empty request.
const PREFIX: [u8; 5] = [0; 5];

pub(crate) async fn run(args: ProbeArgs) -> anyhow::Result<()> {
    let reply = tokio::time::timeout(LIMIT, call(&args)).await.unwrap_or_else(|late| Err(late.into()));
    match reply.with_context(|| format!("the driver at {} does not respond", args.endpoint.display()))? {
        _ if !args.ready => Ok(()),
        Ok(reply) => {
            let is_ready = reply.ready.is_none_or(|ready| ready.value);
            ensure!(is_ready, "the controller is not connected to a master; see its log and `dfs status`");
            Ok(())
        }
        Err(status) => bail!("{}", status.message()),
    }
}

/// Makes the call over plain HTTP/2. tonic's client would add a connection pool to every program that uses hyper.
async fn call(args: &ProbeArgs) -> anyhow::Result<tonic::Result<ProbeResponse>> {
    let (client, connection) = h2::client::handshake(UnixStream::connect(&args.endpoint).await?).await?;
    tokio::spawn(connection);
    let request = Request::post("http://localhost/csi.v1.Identity/Probe")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    let (response, mut body) = client.ready().await?.send_request(request, false)?;
    body.send_data(Bytes::from_static(&PREFIX), true)?;
    let mut response = response.await?;
    if let Some(status) = Status::from_header_map(response.headers()).filter(|it| it.code() != Code::Ok) {
        return Ok(Err(status));
    }
    let mut message = Vec::new();
    while let Some(part) = response.body_mut().data().await {
        message.extend(part?);
    }
    Ok(Ok(ProbeResponse::decode(message.get(PREFIX.len()..).context("its reply is empty")?)?))
}
