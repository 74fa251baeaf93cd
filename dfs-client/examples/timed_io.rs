//! Times the writes or reads of whole files, one after the other, for `scripts/bench.sh`. Prints the seconds.
//!
//! The local files are loaded first. `write` creates DIRECTORY with their copies, and `write-sync` also syncs each.
//! `read` compares the copies with them, untimed.

#![allow(clippy::disallowed_methods, reason = "a benchmark needs the real time")]

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use dfs_client::fs::{ConnectOptions, Filesystem};

const USAGE: &str = "usage: timed_io MASTER CREDENTIAL write|write-sync|read DIRECTORY LOCAL_FILE...";

/// Each file's path in the cluster, and its contents.
type Files = [(PathBuf, Vec<u8>)];

#[tokio::main]
async fn main() -> io::Result<()> {
    let args = Vec::from_iter(std::env::args().skip(1));
    let [master, credential, mode, dir, sources @ ..] = &args[..] else {
        return Err(io::Error::other(USAGE));
    };
    let (dir, mut files) = (Path::new(dir), Vec::new());
    for source in sources.iter().map(Path::new) {
        files.push((dir.join(source.file_name().unwrap_or_default()), std::fs::read(source)?));
    }
    let fs = ConnectOptions::new().credential(credential).connect(master).await?;
    let (mode, dir, client) = (mode.clone(), dir.to_owned(), fs.clone());
    // As in a server, the calls run on the runtime's workers, beside the session's own tasks.
    let seconds = tokio::spawn(async move {
        match mode.as_str() {
            "write" | "write-sync" => write(&client, &dir, &files, mode == "write-sync").await,
            "read" => read(&client, &files).await,
            _ => Err(io::Error::other(USAGE)),
        }
    })
    .await?;
    fs.close().await?;
    writeln!(io::stdout(), "{}", seconds?)
}

async fn write(fs: &Filesystem, dir: &Path, files: &Files, syncs: bool) -> io::Result<f64> {
    let began = Instant::now();
    fs.create_dir(dir).await?;
    for (path, data) in files {
        let file = fs.create_new(path).await?;
        file.write_all_at(data, 0).await?;
        if syncs {
            file.sync_all().await?;
        }
        file.close().await?;
    }
    fs.sync_dir(dir).await?;
    Ok(began.elapsed().as_secs_f64())
}

async fn read(fs: &Filesystem, files: &Files) -> io::Result<f64> {
    // Not zeros, whose pages would be allocated only during the reads.
    let mut copies = Vec::from_iter(files.iter().map(|(_, data)| vec![1; data.len()]));
    let began = Instant::now();
    for ((path, _), copy) in files.iter().zip(&mut copies) {
        let file = fs.open(path).await?;
        file.read_exact_at(copy, 0).await?;
        file.close().await?;
    }
    let seconds = began.elapsed().as_secs_f64();
    match files.iter().zip(&copies).find(|((_, data), copy)| data != *copy) {
        Some(((path, _), _)) => Err(io::Error::other(format!("{} differs from its source", path.display()))),
        None => Ok(seconds),
    }
}
