//! Lists, downloads and uploads files without a mount.
//!
//! ```sh
//! cargo run -p dfs-client --example files -- MASTER put /docs/readme < README.md
//! cargo run -p dfs-client --example files -- MASTER ls /docs
//! cargo run -p dfs-client --example files -- MASTER cat /docs/readme
//! ```

use std::io::{self, Read, Write};
use std::path::Path;
use std::process::ExitCode;

use dfs_client::fs::Filesystem;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const BUFFER_LEN: usize = 1 << 20;

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("files: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> io::Result<()> {
    let usage = || io::Error::other("usage: files MASTER ls|cat|put PATH");
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    let [master, command, path] = &args[..] else { return Err(usage()) };
    let fs = Filesystem::connect(&master.to_string_lossy()).await?;
    let result = match command.to_str() {
        Some("ls") => list(&fs, path.as_ref()).await,
        Some("cat") => download(&fs, path.as_ref()).await,
        Some("put") => upload(&fs, path.as_ref()).await,
        _ => Err(usage()),
    };
    // Also after an error: other clients would otherwise wait for the session to expire.
    let closed = fs.close().await;
    result.and(closed.map_err(io::Error::from))
}

async fn list(fs: &Filesystem, path: &Path) -> io::Result<()> {
    let mut entries = fs.read_dir(path).await?;
    while let Some(entry) = entries.next_entry().await? {
        let metadata = entry.metadata().await?;
        writeln!(
            io::stdout(),
            "{:06o} {:>12} {}",
            metadata.mode(),
            metadata.len(),
            entry.file_name().display()
        )?;
    }
    Ok(())
}

async fn download(fs: &Filesystem, path: &Path) -> io::Result<()> {
    let mut file = fs.open(path).await?;
    let mut buffer = vec![0; BUFFER_LEN];
    loop {
        match file.read(&mut buffer).await? {
            0 => return io::stdout().flush(),
            len => io::stdout().write_all(&buffer[..len])?,
        }
    }
}

async fn upload(fs: &Filesystem, path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs.create_dir_all(parent).await?;
    }
    let mut file = fs.create(path).await?;
    let mut buffer = vec![0; BUFFER_LEN];
    loop {
        // Blocking is harmless here: the session runs on the runtime's worker threads.
        match io::stdin().read(&mut buffer)? {
            0 => break,
            len => file.write_all(&buffer[..len]).await?,
        }
    }
    file.sync_all().await?;
    Ok(file.close().await?)
}
