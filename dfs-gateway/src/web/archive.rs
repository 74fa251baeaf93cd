//! Streams folders and selections as ZIP archives, without compression.
//!
//! The tree is walked first, so an archive that is too large is refused before its first byte. Symlinks to files are
//! archived as files. Symlinks to directories are not followed, which rules out loops. What is left out is listed in a
//! text file in the archive. After any other failure the response is aborted, so it never looks complete.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Form, Query};
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE, USER_AGENT};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use dfs_client::fs::{File, Metadata};
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use zip::result::ZipResult;
use zip::write::{FullFileOptions, StreamWriter};
use zip::{CompressionMethod, DateTime, ZipWriter};

use super::download::disposition;
use super::error::{Error, Result, bail};
use super::listing::unless_refused;
use super::names::{WebPath, decode, encode};
use super::scope::Scope;
use crate::{clock, transfer};

/// The largest request that names a selection.
pub(super) const SELECTION_MAX: usize = 2 << 20;
/// An archive's index stays in memory until its end. This is the memory for the indexes of all archives.
pub(super) const MEMORY_MAX: usize = 256 << 20;
/// The memory for one archive's index: about 200,000 entries.
const ARCHIVE_MEMORY_MAX: usize = 128 << 20;
/// The memory of an entry, besides the copies of its name.
const ENTRY_MEMORY: usize = 512;
/// Output is collected until it has this size.
const PIECE_MIN: usize = 64 << 10;
/// The items that are read at a time, because each takes several round trips.
const ITEMS_AHEAD: usize = 32;
/// Only files up to this size are read ahead, which bounds that memory to 4 MiB per archive.
const SMALL_FILE_MAX: u64 = 128 << 10;
/// Files from this size on get ZIP64 headers.
const LARGE_FILE: u64 = 0xFFFF_0000;
const REPORT: &str = "NOT-INCLUDED.txt";

/// Reserves memory for an index.
fn reserve(scope: &Scope, bytes: usize) -> Result<OwnedSemaphorePermit> {
    let (free, bytes) = (Arc::clone(&scope.web.archive_memory), u32::try_from(bytes).unwrap_or(u32::MAX));
    let taken = free.try_acquire_many_owned(bytes);
    taken.map_err(|_| Error::unavailable("too many large archives are being downloaded; try again later"))
}

#[derive(Debug, Deserialize)]
pub(super) struct Selection {
    path: WebPath,
    /// Relative paths, separated by NUL. Without any, the archive has the whole folder.
    #[serde(default)]
    names: String,
    /// Only report whether the archive can be made.
    #[serde(default)]
    check: bool,
    /// The minutes by which the recipient's clock is ahead of UTC.
    #[serde(default)]
    utc_offset: i16,
}

pub(super) async fn of_folder(
    scope: Scope,
    request: HeaderMap,
    Query(selection): Query<Selection>,
) -> Result<Response> {
    respond(scope, &request, selection).await
}

/// Takes the parameters from a form, because a selection can be too long for a URL.
pub(super) async fn of_selection(
    scope: Scope,
    request: HeaderMap,
    Form(selection): Form<Selection>,
) -> Result<Response> {
    respond(scope, &request, selection).await
}

async fn respond(scope: Scope, request: &HeaderMap, selection: Selection) -> Result<Response> {
    let plan = Plan::new(scope, &selection).await?;
    if selection.check {
        return Ok(axum::Json(serde_json::json!({ "entries": plan.items.len() })).into_response());
    }
    let account = OsStr::new(&plan.scope.user.account.name);
    let top = plan.scope.visit.as_ref().map_or(account, |visit| &visit.name);
    let mut name = selection.path.file_name().unwrap_or(top).to_owned();
    name.push(".zip");
    let (pieces, receiver) = mpsc::channel(1);
    let output = Output::default();
    let agent = request.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let recipient = Recipient { is_windows: agent.contains("Windows"), utc_offset: selection.utc_offset };
    let archive = Archive { zip: ZipWriter::new_stream(output.clone()), output, pieces, recipient };
    let task = tokio::spawn(archive.write(plan));
    let pieces = stream::unfold(receiver, async |mut receiver| Some((Ok(receiver.recv().await?), receiver)));
    let end = stream::once(async { task.await?.map(|()| Bytes::new()) });
    let headers = [
        (CONTENT_TYPE, "application/zip".to_owned()),
        (CONTENT_DISPOSITION, disposition("attachment", &name)),
    ];
    Ok((headers, Body::from_stream(pieces.chain(end))).into_response())
}

/// The contents of an archive.
struct Plan {
    scope: Scope,
    top: PathBuf,
    /// Paths relative to `top`, each with whether it is a directory. A directory precedes its contents.
    items: Vec<(PathBuf, bool)>,
    /// Lines of the report.
    omitted: Vec<String>,
    memory: OwnedSemaphorePermit,
}

impl Plan {
    async fn new(scope: Scope, selection: &Selection) -> Result<Plan> {
        let (top, memory) = (selection.path.to_path_buf(), reserve(&scope, 0)?);
        let mut plan = Plan { scope, top, items: Vec::new(), omitted: Vec::new(), memory };
        let mut chosen = Vec::new();
        for name in selection.names.split('\0').filter(|name| !name.is_empty()) {
            let path = WebPath::try_from(name.to_owned()).map_err(Error::invalid)?;
            chosen.push(path.iter().skip(1).collect::<PathBuf>());
        }
        // The matches of a search can contain each other.
        chosen.sort();
        chosen.dedup_by(|later, earlier| later.starts_with(earlier));
        chosen.retain(|path| path != Path::new(""));
        if chosen.is_empty() {
            plan.add_contents(Path::new("")).await?;
        }
        for path in chosen {
            let is_dir = plan.scope.stat(&plan.top.join(&path)).await?.is_dir();
            plan.add(path, is_dir)?;
        }
        let mut next = 0;
        while let Some((path, is_dir)) = plan.items.get(next).cloned() {
            next += 1;
            if is_dir {
                plan.add_contents(&path).await?;
            }
        }
        Ok(plan)
    }

    async fn add_contents(&mut self, dir: &Path) -> Result<()> {
        let mut entries = match self.scope.read_dir(&self.top.join(dir)).await {
            Err(error) if !error.is_outage() && dir != Path::new("") => {
                self.omitted.push(format!("{}: the folder cannot be read", dir.display()));
                return Ok(());
            }
            result => result?,
        };
        while let Some(entry) = entries.next_entry().await? {
            if !self.scope.hides(&entry.file_name()) {
                self.add(dir.join(entry.file_name()), entry.file_type().is_dir())?;
            }
        }
        Ok(())
    }

    fn add(&mut self, path: PathBuf, is_dir: bool) -> Result<()> {
        let cost = ENTRY_MEMORY + 3 * path.as_os_str().len();
        if self.memory.num_permits() + cost > ARCHIVE_MEMORY_MAX {
            let count = self.items.len();
            bail!(too_large, "an archive of more than {count} items is too large; select fewer");
        }
        self.memory.merge(reserve(&self.scope, cost)?);
        self.items.push((path, is_dir));
        Ok(())
    }
}

/// The bytes that the ZIP writer has produced and that have not been sent.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Output {
    async fn send(&self, least: usize, pieces: &mpsc::Sender<Bytes>) -> io::Result<()> {
        let piece = match &mut *self.0.lock() {
            bytes if bytes.len() >= least => std::mem::take(bytes).into(),
            _ => return Ok(()),
        };
        pieces.send(piece).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What is known of an entry before its turn.
enum Item {
    Directory(Option<Metadata>),
    Small(Metadata, Vec<Bytes>),
    /// It is opened again in its turn, so that a change until then does not abort the archive.
    Large,
    Unreadable,
}

impl Item {
    async fn fetch(scope: Scope, path: PathBuf, is_dir: bool) -> io::Result<Item> {
        if is_dir {
            return Ok(Item::Directory(unless_refused(scope.stat(&path).await).map_err(io::Error::other)?));
        }
        Ok(match open(&scope, &path).await? {
            None => Item::Unreadable,
            Some((_, found)) if found.len() > SMALL_FILE_MAX => Item::Large,
            Some((file, found)) => {
                let pieces = transfer::send(file, 0..found.len(), found.clone()).try_collect().await?;
                Item::Small(found, pieces)
            }
        })
    }
}

async fn open(scope: &Scope, path: &Path) -> io::Result<Option<(File, Metadata)>> {
    unless_refused(scope.open(path).await).map_err(io::Error::other)
}

struct Archive {
    zip: ZipWriter<StreamWriter<Output>>,
    output: Output,
    pieces: mpsc::Sender<Bytes>,
    recipient: Recipient,
}

impl Archive {
    async fn write(mut self, mut plan: Plan) -> io::Result<()> {
        let fetch = |at: usize| {
            let (path, is_dir) = &plan.items[at];
            // A task proceeds while the output is awaited.
            tokio::spawn(Item::fetch(plan.scope.clone(), plan.top.join(path), *is_dir))
        };
        let mut fetched = stream::iter(0..plan.items.len()).map(fetch).buffered(ITEMS_AHEAD).enumerate();
        while let Some((at, item)) = fetched.next().await {
            let path = &plan.items[at].0;
            let name = self.recipient.name(path);
            match item?? {
                Item::Directory(found) => {
                    self.zip.add_directory(name, self.recipient.options(found.as_ref())?)?;
                }
                Item::Small(found, pieces) => {
                    self.zip.start_file(name, self.recipient.options(Some(&found))?)?;
                    pieces.iter().try_for_each(|piece| self.zip.write_all(piece))?;
                }
                Item::Large if let Some((file, found)) = open(&plan.scope, &plan.top.join(path)).await? => {
                    self.zip.start_file(name, self.recipient.options(Some(&found))?)?;
                    let mut data = std::pin::pin!(transfer::send(file, 0..found.len(), found));
                    while let Some(piece) = data.next().await {
                        self.zip.write_all(&piece?)?;
                        self.output.send(PIECE_MIN, &self.pieces).await?;
                    }
                }
                Item::Large | Item::Unreadable => {
                    plan.omitted.push(format!("{}: not a readable file", path.display()));
                }
            }
            self.output.send(PIECE_MIN, &self.pieces).await?;
        }
        if !plan.omitted.is_empty() {
            let mut name = REPORT.to_owned();
            while plan.items.iter().any(|(path, _)| *path == decode(&name)) {
                name.insert(0, '_');
            }
            self.zip.start_file(name, self.recipient.options(None)?)?;
            plan.omitted.iter().try_for_each(|line| writeln!(self.zip, "{line}"))?;
        }
        self.zip.finish()?;
        self.output.send(1, &self.pieces).await
    }
}

/// The system on which an archive will probably be unpacked.
struct Recipient {
    is_windows: bool,
    utc_offset: i16,
}

impl Recipient {
    /// Returns an entry's name. For Windows, its forbidden characters become the private-use ones of Cygwin and WSL.
    /// An archive can be passed on, so that always happens to a name that would lead out of the folder on Windows.
    fn name(&self, path: &Path) -> String {
        let substitute = |character| match character {
            '\\' | ':' | '*' | '?' | '"' | '<' | '>' | '|' => char::from_u32(0xF000 + u32::from(character)),
            _ => Some(character),
        };
        let names = path.iter().map(encode).map(|name| {
            let escapes = matches!(name.as_bytes(), [b'\\', ..] | [b'a'..=b'z' | b'A'..=b'Z', b':', ..])
                || (name.contains('\\') && name.contains(".."));
            if self.is_windows || escapes { name.chars().filter_map(substitute).collect() } else { name }
        });
        names.collect::<Vec<_>>().join("/")
    }

    /// Returns a ZIP entry's mode and mtime. ZIP's own time field is read as local time, so the extended one, in UTC, is set too.
    fn options(&self, found: Option<&Metadata>) -> ZipResult<FullFileOptions<'static, 'static>> {
        let modified = clock::unix(found.map_or_else(clock::now, Metadata::modified));
        let local = modified.saturating_add_signed(60 * i64::from(self.utc_offset));
        let mut options = FullFileOptions::default()
            .compression_method(CompressionMethod::Stored)
            .last_modified_time(dos_time(local).unwrap_or_default());
        if let Some(found) = found {
            options = options.unix_permissions(found.mode() & 0o777).large_file(found.len() >= LARGE_FILE);
        }
        options.with_extended_timestamp(Some(u32::try_from(modified).unwrap_or(u32::MAX)), None, None)
    }
}

/// Converts seconds since 1970. ZIP holds only the years from 1980 to 2107.
fn dos_time(seconds: u64) -> Option<DateTime> {
    let time = dfs_proto::words::utc(Duration::from_secs(seconds));
    let [month, day, hour, minute, second] =
        [time.month(), time.day(), time.hour(), time.minute(), time.second()].map(i8::unsigned_abs);
    DateTime::from_date_and_time(time.year().unsigned_abs(), month, day, hour, minute, second).ok()
}
