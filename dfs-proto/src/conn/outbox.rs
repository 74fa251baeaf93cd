//! A connection's send queue. The sending thread writes directly, for as long as the socket accepts data.
//!
//! One thread writes at a time. During its write, and while the socket is full, other threads only queue their frames,
//! and the writer sends those too. When the socket is full, the connection's flusher task takes over.
//!
//! While the reader handles the frames of one read, its sends are corked: they are queued and written together. Other
//! senders can cork a batch in the same way.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::conn::stream::WriteHalf;
use crate::frame::wire::WireFrame;
use crate::planted;
use crate::profile::Part;

/// The queue size in bytes at which new calls wait.
const CALLS_WAIT_AT: usize = 32 << 20;
/// The queue size in bytes at which the reader pauses. It exceeds [`CALLS_WAIT_AT`], so that calls alone never prevent
/// replies from being read, which could deadlock the two ends.
const READING_STOPS_AT: usize = 64 << 20;
/// The queue size in bytes below which waiters resume.
const RESUME_BELOW: usize = 16 << 20;
/// The queue size in bytes at which corked frames are written without waiting for the end of the batch.
const CORK_MAX: usize = 256 << 10;
/// The most buffers in one system call, enough for 128 frames without a payload.
const SLICES: usize = 256;
/// The most batches that a sender writes before the flusher takes over.
const BATCHES: usize = 16;

thread_local! {
    /// The ID of the connection that this thread has corked; 0 if none.
    static CORKED: Cell<u64> = const { Cell::new(0) };
}

/// Corks this thread's sends on one connection until it is dropped.
pub(crate) struct Cork {
    before: u64,
}

impl Cork {
    pub(crate) fn new(conn: u64) -> Cork {
        Cork { before: CORKED.replace(conn) }
    }
}

impl Drop for Cork {
    fn drop(&mut self) {
        CORKED.set(self.before);
    }
}

/// A task that waits for the queue to drain.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Waiter {
    /// The task waits to send a request.
    Caller,
    /// The task waits to read from the peer.
    Reader,
}

/// The outcome of a send or a flush.
#[derive(Debug)]
#[must_use]
pub(crate) enum SendOutcome {
    /// The frames were written, or left to another writer.
    Done,
    /// The socket is full, and the flusher must be woken.
    Blocked,
    /// The connection is already closed, and the frame was dropped.
    Closed,
    /// The socket failed, or has taken its last frames. The connection must be closed.
    Broken(io::Error),
}

#[derive(Debug)]
pub(crate) struct Outbox {
    conn: u64,
    write: WriteHalf,
    /// Never held during a system call. No other lock is taken under it.
    state: Mutex<State>,
    /// The total size of the frames that are not completely written.
    bytes: AtomicUsize,
    /// Counts the bytes written. Other connections may share it.
    sent: Option<Arc<AtomicU64>>,
    space: Notify,
    blocked: Notify,
    writer: Part,
}

#[derive(Debug, Default)]
struct State {
    phase: Phase,
    /// No more frames are accepted. The socket is shut down for writing once the queue is empty.
    ending: bool,
    /// The connection ends with the current write.
    closing: bool,
    queue: Batch,
    /// An empty queue whose allocation the next swap reuses.
    spare: VecDeque<WireFrame>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Phase {
    /// No thread is writing. The queue is empty or corked.
    #[default]
    Idle,
    /// A thread is writing, and will also send the queued frames.
    Writing,
    /// The flusher waits for the socket.
    Blocked,
    Closed,
}

/// Frames in send order. The first may be partly written.
#[derive(Debug, Default)]
struct Batch {
    frames: VecDeque<WireFrame>,
    /// The bytes of the first frame that are already written.
    offset: usize,
}

impl Outbox {
    pub(crate) fn new(conn: u64, write: WriteHalf, sent: Option<Arc<AtomicU64>>) -> Outbox {
        Outbox {
            conn,
            write,
            state: Mutex::default(),
            bytes: AtomicUsize::new(0),
            sent,
            space: Notify::new(),
            blocked: Notify::new(),
            writer: Part::new(format_args!("task writer {conn}")),
        }
    }

    pub(crate) fn socket(&self) -> BorrowedFd<'_> {
        self.write.socket()
    }

    /// Queues a frame. Also writes the queue, unless another thread is writing or the connection is corked.
    pub(crate) fn send(&self, frame: WireFrame) -> SendOutcome {
        let mut state = self.state.lock();
        if state.phase == Phase::Closed || state.ending {
            return SendOutcome::Closed;
        }
        let queued = self.bytes.fetch_add(frame.len(), Ordering::Relaxed) + frame.len();
        state.queue.frames.push_back(frame);
        let corked = CORKED.get() == self.conn && queued < CORK_MAX;
        if state.phase == Phase::Idle && !corked { self.write_out(state) } else { SendOutcome::Done }
    }

    /// Writes the corked frames.
    pub(crate) fn flush(&self) -> SendOutcome {
        let state = self.state.lock();
        let is_corked = state.phase == Phase::Idle && !state.queue.frames.is_empty();
        if is_corked { self.write_out(state) } else { SendOutcome::Done }
    }

    /// Continues writing once the socket is writable again. The flusher calls this.
    pub(crate) fn resume(&self) -> SendOutcome {
        let state = self.state.lock();
        if state.phase == Phase::Blocked { self.write_out(state) } else { SendOutcome::Done }
    }

    /// Stops accepting frames, and shuts the socket down for writing once the queue is empty.
    pub(crate) fn end(&self) -> SendOutcome {
        let shut = {
            let mut state = self.state.lock();
            state.ending = true;
            state.phase == Phase::Idle && state.queue.frames.is_empty()
        };
        if shut {
            self.write.shutdown_write();
        }
        self.flush()
    }

    /// Stops accepting frames, and writes the queue once. The thread that does so gets [`SendOutcome::Broken`].
    pub(crate) fn flush_and_close(&self) -> SendOutcome {
        let mut state = self.state.lock();
        (state.ending, state.closing) = (true, true);
        match state.phase {
            Phase::Writing | Phase::Closed => SendOutcome::Done,
            Phase::Idle | Phase::Blocked => self.write_out(state),
        }
    }

    /// Drops the queue and shuts the socket down in both directions.
    pub(crate) fn close(&self) {
        let queue = {
            let mut state = self.state.lock();
            state.phase = Phase::Closed;
            std::mem::take(&mut state.queue)
        };
        drop(queue);
        self.write.shutdown_both();
        self.space.notify_waiters();
        self.blocked.notify_one();
    }

    /// Waits until the flusher is needed or the connection is closed.
    pub(crate) async fn flusher_wanted(&self) {
        self.blocked.notified().await;
    }

    pub(crate) fn wake_flusher(&self) {
        self.blocked.notify_one();
    }

    /// Waits until the socket is writable.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.write.writable().await
    }

    /// Returns whether the queue is so long that `waiter` must wait.
    pub(crate) fn is_full(&self, waiter: Waiter) -> bool {
        let limit = match waiter {
            Waiter::Caller => CALLS_WAIT_AT,
            Waiter::Reader => READING_STOPS_AT,
        };
        self.bytes.load(Ordering::Relaxed) >= limit
    }

    /// Waits until the queue has space or the connection is closed.
    pub(crate) async fn wait_for_space(&self, waiter: Waiter) {
        loop {
            let mut space = std::pin::pin!(self.space.notified());
            space.as_mut().enable();
            if !self.is_full(waiter) || self.state.lock().phase == Phase::Closed {
                return;
            }
            space.await;
        }
    }

    /// Takes the queue and releases the lock. Then writes those frames, and any that are queued meanwhile.
    fn write_out(&self, mut state: MutexGuard<'_, State>) -> SendOutcome {
        state.phase = Phase::Writing;
        let next = Batch { frames: std::mem::take(&mut state.spare), offset: 0 };
        let mut batch = std::mem::replace(&mut state.queue, next);
        drop(state);
        let _running = self.writer.enter();
        for _ in 0..BATCHES {
            match self.write_batch(&mut batch) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return SendOutcome::Broken(error),
            }
            let mut state = self.state.lock();
            if state.queue.frames.is_empty() {
                return self.stop_writing(state, batch);
            }
            std::mem::swap(&mut state.queue, &mut batch);
        }
        let mut state = self.state.lock();
        if let Some(end) = state.end() {
            return end;
        }
        // An empty batch can still have ciphertext that waits for the socket.
        if batch.frames.is_empty() && state.queue.frames.is_empty() && planted!(CiphertextNotFlushed) {
            return self.stop_writing(state, batch);
        }
        batch.frames.append(&mut state.queue.frames);
        state.queue = batch;
        state.phase = Phase::Blocked;
        SendOutcome::Blocked
    }

    fn stop_writing(&self, mut state: MutexGuard<'_, State>, batch: Batch) -> SendOutcome {
        state.spare = batch.frames;
        if let Some(end) = state.end() {
            return end;
        }
        state.phase = Phase::Idle;
        let ending = state.ending;
        drop(state);
        if ending {
            self.write.shutdown_write();
        }
        SendOutcome::Done
    }

    /// Writes until the batch is empty or the socket is full.
    fn write_batch(&self, batch: &mut Batch) -> io::Result<()> {
        while !batch.frames.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES];
            let used = batch.slices(&mut slices);
            match self.write.try_write_vectored(&slices[..used]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => self.written(batch, written),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.write.try_flush()
    }

    fn written(&self, batch: &mut Batch, written: usize) {
        if let Some(sent) = &self.sent {
            sent.fetch_add(u64::try_from(written).unwrap_or(0), Ordering::Relaxed);
        }
        let out = batch.advance(written);
        let before = self.bytes.fetch_sub(out, Ordering::Relaxed);
        if before >= RESUME_BELOW && before - out < RESUME_BELOW {
            self.space.notify_waiters();
        }
    }
}

impl State {
    /// Returns the outcome of the last write, if no other may follow.
    fn end(&self) -> Option<SendOutcome> {
        if self.phase == Phase::Closed {
            return Some(SendOutcome::Closed);
        }
        self.closing.then(|| SendOutcome::Broken(io::Error::other("closed by this end")))
    }
}

impl Batch {
    fn slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut used = 0;
        let mut offset = self.offset;
        for frame in &self.frames {
            used += frame.slices_after(offset, &mut slices[used..]);
            offset = 0;
            if used == slices.len() {
                break;
            }
        }
        used
    }

    /// Advances by `written` bytes. Removes the completed frames and returns their total size.
    fn advance(&mut self, written: usize) -> usize {
        let mut out = 0;
        self.offset += written;
        while let Some(frame) = self.frames.front()
            && self.offset >= frame.len()
        {
            self.offset -= frame.len();
            out += frame.len();
            self.frames.pop_front();
        }
        out
    }
}
