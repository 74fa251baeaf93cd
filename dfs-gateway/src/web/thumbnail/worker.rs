//! Renders one thumbnail in a child process, which reads the picture from a pipe.
//!
//! A thread could not be stopped, and a failed allocation in it would end the gateway. The child is the gateway's own
//! program. It has none of its secrets in memory, and cannot open files or sockets.

use std::io::{self, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use bytes::Bytes;
use dfs_client::fs::{File, Metadata};
use futures_util::TryStreamExt;
use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::OwnedSemaphorePermit;

use crate::transfer;
use crate::web::error::{Error, Result};

const ARGUMENT: &str = "render-thumbnail";
const PICTURE_BYTES_MAX: u64 = 64 << 20;
const THUMBNAIL_BYTES_MAX: u64 = 1 << 20;
const MEMORY_MAX: u64 = 512 << 20;
const CPU_SECONDS_MAX: u64 = 5;
/// The limit on reading and decoding together. Load or an outage can exceed it, so that outcome is not cached.
const TIME_MAX: Duration = Duration::from_secs(20);
/// The child's exit code for a picture that it cannot decode, or that has too many pixels.
const UNDECODABLE: u8 = 3;

/// A thumbnail, or the reason for which the picture has none.
pub(super) type Outcome = Result<Bytes, &'static str>;

/// Runs the child's part, if the first argument asks for it.
pub(crate) fn run_if_named() -> Option<ExitCode> {
    std::env::args_os().nth(1).filter(|first| first == ARGUMENT)?;
    Some(serve().unwrap_or(ExitCode::FAILURE))
}

fn serve() -> io::Result<ExitCode> {
    let limits = [
        (Resource::Core, 0),
        (Resource::Nofile, 0),
        (Resource::Data, MEMORY_MAX),
        (Resource::Cpu, CPU_SECONDS_MAX),
    ];
    for (resource, limit) in limits {
        // An inherited limit may be lower, and cannot be raised.
        let limit =
            Some(rustix::process::getrlimit(resource).maximum.map_or(limit, |given| given.min(limit)));
        setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
    }
    let mut picture = Vec::new();
    io::stdin().take(PICTURE_BYTES_MAX).read_to_end(&mut picture)?;
    picture.shrink_to_fit();
    let Ok(thumbnail) = dfs_thumbnail::render(&picture) else { return Ok(ExitCode::from(UNDECODABLE)) };
    io::stdout().write_all(&thumbnail)?;
    io::stdout().flush()?;
    Ok(ExitCode::SUCCESS)
}

/// A child and its permit. Dropping it kills the child, and returns the permit once the child has ended.
struct Worker(Option<(Child, OwnedSemaphorePermit)>);

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some((mut child, permit)) = self.0.take() {
            drop(child.kill());
            tokio::task::spawn_blocking(move || drop((child.wait(), permit)));
        }
    }
}

pub(super) async fn render(file: File, found: Metadata, permit: OwnedSemaphorePermit) -> Result<Outcome> {
    if found.len() > PICTURE_BYTES_MAX {
        return Ok(Err("too-large"));
    }
    let rendered = tokio::time::timeout(TIME_MAX, converse(file, found, permit)).await;
    rendered.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(|error| {
        log::warn!("cannot render a thumbnail: {error}");
        Error::unavailable("cannot render the thumbnail now; try again shortly")
    })
}

async fn converse(file: File, found: Metadata, permit: OwnedSemaphorePermit) -> io::Result<Outcome> {
    // This path names the running program even after an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("dfs-gateway").arg(ARGUMENT).env_clear();
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let (input, output) = child.stdin.take().zip(child.stdout.take()).expect("both are piped");
    let mut worker = Worker(Some((child, permit)));
    let mut input = pipe::Sender::from_owned_fd(input.into())?;
    let output = pipe::Receiver::from_owned_fd(output.into())?;

    let mut pieces = std::pin::pin!(transfer::send(file, 0..found.len(), found));
    while let Some(piece) = pieces.try_next().await? {
        input.write_all(&piece).await?;
    }
    drop(input);
    let mut thumbnail = Vec::new();
    output.take(THUMBNAIL_BYTES_MAX).read_to_end(&mut thumbnail).await?;
    thumbnail.shrink_to_fit();

    // The pipe has ended, so the child is exiting.
    let (mut child, permit) = worker.0.take().expect("only this function and `drop` take the child");
    let status = tokio::task::spawn_blocking(move || (child.wait(), permit)).await?.0?;
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(Ok(thumbnail.into())),
        (Some(1), _) => Err(io::Error::other("the child process could not set its limits or use its pipes")),
        // The kernel enforces the limit on processor time, and a failed allocation aborts.
        (_, Some(libc::SIGKILL | libc::SIGXCPU | libc::SIGABRT)) => Ok(Err("too-costly")),
        _ => Ok(Err("undecodable")),
    }
}
