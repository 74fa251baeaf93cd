//! Reports to the service manager through sd_notify(3): readiness, a status text, the progress of a long startup, and
//! watchdog pings. Without a service manager, nothing is sent and no thread runs.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use dfs_proto::words::printable;
use sd_notify::NotifyState;

use crate::clock;

/// The interval at which a startup in progress extends its timeout.
const EXTEND_EVERY: Duration = Duration::from_secs(5);

/// The length of each extension. It tolerates three late or lost messages.
const EXTEND_BY: Duration = Duration::from_secs(20);

/// A startup step that takes longer counts as hung, unless it has its own limit. The longest ordinary step reads a
/// master snapshot once: 30 GB of names, from a disk that reads 100 MB/s.
const STEP_LIMIT: Duration = Duration::from_secs(300);

/// The number of pings per watchdog period.
const PINGS: u32 = 3;

/// The most messages to queue while the manager does not read. Further ones are dropped. Pings alone fill the queue in
/// ten minutes.
const QUEUE: usize = 64;

/// The time that an exiting daemon waits for its last message to be sent. That is immediate unless the manager does not
/// read.
const LAST_WORDS_LIMIT: Duration = Duration::from_secs(1);

/// A queued notification.
struct Message {
    text: String,
    /// Dropped once the message is sent.
    _sent: Sender<()>,
}

/// Sends from a dedicated thread, so that a manager that does not read cannot block the daemon.
static SENDER: LazyLock<Option<SyncSender<Message>>> = LazyLock::new(|| {
    std::env::var_os("NOTIFY_SOCKET")?;
    let (queue, messages) = sync_channel::<Message>(QUEUE);
    let sending = move || {
        for message in messages {
            if let Err(error) = sd_notify::notify(&[NotifyState::Custom(&message.text)]) {
                log::warn!("cannot send {:?} to the service manager: {error}", message.text);
            }
        }
    };
    match std::thread::Builder::new().name("sd-notify".into()).spawn(sending) {
        Ok(_) => Some(queue),
        Err(error) => {
            log::error!("service manager notifications are disabled: cannot start a thread: {error}");
            None
        }
    }
});

/// Queues a message. The returned channel disconnects once the message is sent or dropped.
fn send(states: &[NotifyState<'_>]) -> Receiver<()> {
    let (sent, left) = channel();
    let Some(queue) = &*SENDER else { return left };
    // Each state must be one line, even if it contains a multi-line error.
    let lines: Vec<String> =
        states.iter().map(|state| printable(&state.to_string().replace('\n', "; ")).into_owned()).collect();
    if queue.try_send(Message { text: lines.join("\n"), _sent: sent }).is_err() {
        log::debug!("the service manager's notification queue is full; dropped {lines:?}");
    }
    left
}

/// Reports that the daemon is ready to serve.
pub fn ready(words: &str) {
    send(&[NotifyState::Ready, NotifyState::Status(words)]);
}

/// Sets the text that `systemctl status` shows.
pub fn status(words: &str) {
    send(&[NotifyState::Status(words)]);
}

/// Reports a deliberate shutdown. Waits until that is sent, because the process may exit before the sending thread runs
/// again.
pub fn stopping() {
    let left = send(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
    if left.recv_timeout(LAST_WORDS_LIMIT) == Err(RecvTimeoutError::Timeout) {
        log::debug!("timed out notifying the service manager of the shutdown");
    }
}

/// Reports that the options are being reloaded, until the next [`reloaded`].
pub(crate) fn reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => drop(send(&[NotifyState::Reloading, now])),
        Err(error) => log::warn!("cannot notify the service manager of the reload: {error}"),
    }
}

/// Reports that the reload has finished.
pub(crate) fn reloaded() {
    send(&[NotifyState::Ready]);
}

/// A startup that may exceed the manager's timeout. It extends the timeout while steps keep completing, until it is
/// dropped.
#[derive(Debug)]
pub struct Startup {
    steps: Arc<Mutex<Steps>>,
    thread: Option<(Sender<()>, JoinHandle<()>)>,
}

/// The progress, shared with the thread that extends the timeout.
#[derive(Debug)]
struct Steps {
    words: String,
    /// The time when the last step completed.
    last: Instant,
    /// The time limit of the current step.
    limit: Duration,
}

impl Startup {
    /// Returns a startup that reports nothing.
    #[must_use]
    pub fn silent() -> Startup {
        let steps = Steps { words: String::new(), last: clock::now(), limit: STEP_LIMIT };
        Startup { steps: Arc::new(Mutex::new(steps)), thread: None }
    }

    /// Starts to report a startup with this status text.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn begin(words: &str) -> io::Result<Startup> {
        if std::env::var_os("NOTIFY_SOCKET").is_none() {
            return Ok(Startup::silent());
        }
        let steps = Steps { words: words.to_owned(), last: clock::now(), limit: STEP_LIMIT };
        let steps = Arc::new(Mutex::new(steps));
        status(words);
        let ((over, wait), of) = (channel(), Arc::clone(&steps));
        let thread = std::thread::Builder::new().name("startup".into()).spawn(move || tell(&of, &wait))?;
        Ok(Startup { steps, thread: Some((over, thread)) })
    }

    /// Records a completed step.
    pub fn step(&self) {
        if self.thread.is_some() {
            self.lock().last = clock::now();
        }
    }

    /// Records a completed step, and begins a new stage with this status text.
    pub fn stage(&self, words: &str) {
        self.long_stage(words, STEP_LIMIT);
    }

    /// Like [`Startup::stage`], but one step may take as long as `limit`.
    pub fn long_stage(&self, words: &str, limit: Duration) {
        if self.thread.is_none() {
            return;
        }
        let mut steps = self.lock();
        (steps.last, steps.limit) = (clock::now(), limit);
        if steps.words != words {
            words.clone_into(&mut steps.words);
            status(words);
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Steps> {
        // The plain values stay consistent even if a holder panicked.
        self.steps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Startup {
    fn drop(&mut self) {
        if let Some((over, thread)) = self.thread.take() {
            drop(over);
            // The thread returns nothing, and any panic in it was already printed.
            let _ = thread.join();
        }
    }
}

fn tell(steps: &Mutex<Steps>, over: &Receiver<()>) {
    loop {
        {
            let steps = steps.lock().unwrap_or_else(PoisonError::into_inner);
            let since_step = clock::now().saturating_duration_since(steps.last);
            if let Some(more) = extension(since_step, steps.limit) {
                send(&[NotifyState::ExtendTimeoutUsec(more)]);
            }
        }
        match over.recv_timeout(EXTEND_EVERY) {
            Err(RecvTimeoutError::Timeout) => {}
            Ok(()) | Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Returns the extension in microseconds, or `None` if the last step completed too long ago.
fn extension(since_step: Duration, limit: Duration) -> Option<u32> {
    (since_step < limit).then(|| u32::try_from(EXTEND_BY.as_micros()).unwrap_or(u32::MAX))
}

/// Sends the main loop's watchdog pings, if the manager expects them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Watchdog {
    every: Option<Duration>,
    last: Option<Instant>,
}

impl Watchdog {
    /// Creates a watchdog with the period that the manager set for this process.
    #[must_use]
    pub fn of_manager() -> Watchdog {
        Watchdog { every: sd_notify::watchdog_enabled().map(|within| within / PINGS), last: None }
    }

    /// Waits until a ping is due. Never returns if the watchdog is disabled.
    pub async fn due(&self) {
        match self.every {
            Some(every) => tokio::time::sleep(every).await,
            None => std::future::pending().await,
        }
    }

    /// Sends a ping if one is due. Call it on every iteration of a loop whose hang must be detected.
    pub fn alive(&mut self) {
        let Some(every) = self.every else { return };
        let now = clock::now();
        // A loop of the same period as the pings would miss every other one.
        if self.last.is_none_or(|last| now.saturating_duration_since(last) >= every / 2) {
            self.last = Some(now);
            send(&[NotifyState::Watchdog]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_that_hangs_gets_no_more_time() {
        assert_eq!(extension(Duration::ZERO, STEP_LIMIT), Some(20_000_000));
        assert_eq!(extension(STEP_LIMIT, STEP_LIMIT), None);
    }

    #[test]
    fn without_a_manager_nothing_runs() {
        let startup = Startup::begin("x").unwrap();
        assert!(startup.thread.is_none());
        startup.step();
    }
}
