//! Implements tokio's `AsyncRead`, `AsyncWrite` and `AsyncSeek` for [`File`].
//!
//! A caller may abandon a poll at any time and return with another buffer. A write that must wait is therefore accepted
//! first and completed in the background, and a read moves the cursor only when it delivers.

use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use dfs_proto::units::FILE_SIZE_MAX;
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio::task::{JoinHandle, coop};

use super::{Cursor, File, Turn, first_piece};
use crate::Error;
use crate::fs::error::Cause;
use crate::fs::metadata::Metadata;
use crate::fs::session::joined;

type Task<T> = Option<JoinHandle<crate::Result<T>>>;

/// The operations that polls have started.
#[derive(Debug, Default)]
pub(super) struct Stream {
    /// A task after whose end the turn may be free.
    busy: Option<JoinHandle<()>>,
    read: Task<Bytes>,
    seek: Option<SeekFrom>,
    /// Fetches the size for a seek from the end.
    stat: Task<Metadata>,
    /// The flush of `poll_shutdown`.
    flush: Task<()>,
    /// The cursor at the start of `read` and `flush`.
    started_at: Cursor,
}

impl Stream {
    /// Detaches an abandoned read or flush if the file has changed or the cursor has moved since it started.
    fn discard_outdated(&mut self, cursor: Cursor) {
        if self.started_at != cursor {
            (self.read, self.flush, self.started_at) = (None, None, cursor);
        }
    }
}

fn poll_task<T>(task: &mut Task<T>, cx: &mut Context<'_>) -> Poll<Result<T, Cause>> {
    let result = ready!(Pin::new(task.as_mut().expect("the caller has started the task")).poll(cx));
    *task = None;
    Poll::Ready(Ok(joined(result)??))
}

impl File {
    /// Waits for earlier operations, and completes a pending seek.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<Result<Turn, Cause>> {
        let mut turn = loop {
            if let Some(task) = &mut self.stream.busy {
                let ended = ready!(Pin::new(task).poll(cx));
                self.stream.busy = None;
                joined(ended)?;
            }
            if let Ok(turn) = Arc::clone(&self.cursor).try_lock_owned() {
                break turn;
            }
            // A cancelled operation is still running. A lock future stored here would block the file if it were never
            // polled again, so a task does the waiting.
            let cursor = Arc::clone(&self.cursor);
            self.stream.busy = Some(self.open.view.session.spawn(async move { drop(cursor.lock().await) }));
        };
        if let Some(seek) = self.stream.seek {
            let position = ready!(self.poll_seek(cx, seek, turn.position));
            self.stream.seek = None;
            turn.position = position?;
        }
        Poll::Ready(Ok(turn))
    }

    fn poll_seek(&mut self, cx: &mut Context<'_>, seek: SeekFrom, current: u64) -> Poll<Result<u64, Cause>> {
        let position = match seek {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(delta) => current.checked_add_signed(delta),
            SeekFrom::End(delta) => {
                if self.stream.stat.is_none() {
                    self.stream.stat = Some(self.open.view.start_task(self.stat())?);
                }
                ready!(poll_task(&mut self.stream.stat, cx))?.len().checked_add_signed(delta)
            }
        };
        Poll::Ready(position.filter(|position| *position <= FILE_SIZE_MAX).ok_or(Error::Invalid.into()))
    }

    fn poll_read_piece(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<Result<(), Cause>> {
        let mut turn = ready!(self.poll_turn(cx))?;
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        self.stream.discard_outdated(*turn);
        let data = if self.stream.read.is_none()
            && let Some(cached) = self.open.try_read(turn.position, buf.remaining())
        {
            cached?
        } else {
            if self.stream.read.is_none() {
                let read = Arc::clone(&self.open).read(turn.position, buf.remaining());
                self.stream.read = Some(self.open.view.start_task(read)?);
            }
            ready!(poll_task(&mut self.stream.read, cx))?
        };
        // A resumed read may have been started for a larger buffer.
        let len = data.len().min(buf.remaining());
        buf.put_slice(&data[..len]);
        turn.position += len as u64;
        Poll::Ready(Ok(()))
    }

    fn poll_write_piece(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<Result<usize, Cause>> {
        let mut turn = ready!(self.poll_turn(cx))?;
        self.open.check_writable()?;
        if data.is_empty() {
            return Poll::Ready(Ok(0));
        }
        turn.changes += 1;
        let (open, offset, len) = (Arc::clone(&self.open), turn.position, data.len());
        let end = offset + len as u64;
        if let Some(written) = open.try_write(offset, data) {
            written?;
            turn.position = open.position_after_write(end);
            return Poll::Ready(Ok(len));
        }
        let data = Bytes::copy_from_slice(data);
        self.stream.busy = Some(self.open.view.start_task(async move {
            match Arc::clone(&open).write(offset, data).await {
                Ok(_) => turn.position = open.position_after_write(end),
                Err(error) => _ = open.failure.set(error),
            }
        })?);
        Poll::Ready(Ok(len))
    }

    fn poll_flush_to_replicas(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Cause>> {
        let turn = ready!(self.poll_turn(cx))?;
        self.stream.discard_outdated(*turn);
        if self.stream.flush.is_none() {
            if let Some(flushed) = self.open.try_flush() {
                return Poll::Ready(Ok(flushed?));
            }
            self.stream.flush = Some(self.open.view.start_task(Arc::clone(&self.open).flush())?);
        }
        poll_task(&mut self.stream.flush, cx)
    }

    /// Runs one poll within the task's cooperative budget, so that a loop over cached data lets other tasks run.
    fn poll_as<T>(
        &mut self,
        verb: &str,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut File, &mut Context<'_>) -> Poll<Result<T, Cause>>,
    ) -> Poll<io::Result<T>> {
        let budget = ready!(coop::poll_proceed(cx));
        let result = ready!(poll(self, cx));
        budget.made_progress();
        Poll::Ready(result.map_err(|cause| self.error(verb)(cause).into()))
    }
}

impl AsyncRead for File {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_as("read", cx, |file, cx| file.poll_read_piece(cx, buf))
    }
}

impl AsyncWrite for File {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_as("write", cx, |file, cx| file.poll_write_piece(cx, first_piece(buf)))
    }

    /// Waits until every client can see the earlier writes. It leaves them in the client's buffer, because
    /// `tokio::io::copy` flushes whenever its source pauses.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_as("write", cx, |file, cx| {
            ready!(file.poll_turn(cx))?;
            Poll::Ready(Ok(file.open.check_failure()?))
        })
    }

    /// Sends buffered writes to all replicas, as [`File::close`] does. The file stays open.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_as("write", cx, File::poll_flush_to_replicas)
    }
}

impl AsyncSeek for File {
    fn start_seek(self: Pin<&mut Self>, position: SeekFrom) -> io::Result<()> {
        let file = self.get_mut();
        if file.stream.seek.is_some() {
            let busy = Cause::Other(libc::EBUSY, "another seek is in progress");
            return Err(file.error("seek in")(busy).into());
        }
        file.stream.seek = Some(position);
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<u64>> {
        self.get_mut().poll_as("seek in", cx, |file, cx| file.poll_turn(cx).map_ok(|turn| turn.position))
    }
}
