//! Reports to the service manager through sd_notify(3): readiness, a status text, the progress of a long startup, and
//! watchdog pings. Without a service manager, nothing is sent and no thread runs.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use dfs_proto::words::printable;
use parking_lot::Mutex;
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
const STOPPING_LIMIT: Duration = Duration::from_secs(1);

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
    if let Err(error) = std::thread::Builder::new().name("sd-notify".into()).spawn(sending) {
        log::error!("service manager notifications are disabled: cannot start a thread: {error}");
        return None;
    }
    Some(queue)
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
pub fn ready(text: &str) {
    send(&[NotifyState::Ready, NotifyState::Status(text)]);
}

/// Sets the text that `systemctl status` shows.
pub fn status(text: &str) {
    send(&[NotifyState::Status(text)]);
}

/// Reports a deliberate shutdown. Waits until that is sent, because the process may exit before the sending thread runs
/// again.
pub fn stopping() {
    let left = send(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
    if left.recv_timeout(STOPPING_LIMIT) == Err(RecvTimeoutError::Timeout) {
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
    text: String,
    /// The time when the last step completed.
    last: Instant,
    /// The time limit of the current step.
    limit: Duration,
}

impl Startup {
    /// Returns a startup that reports nothing.
    #[must_use]
    pub fn silent() -> Startup {
        let steps = Steps { text: String::new(), last: clock::now(), limit: STEP_LIMIT };
        Startup { steps: Arc::new(Mutex::new(steps)), thread: None }
    }

    /// Starts to report a startup with this status text.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn begin(text: &str) -> io::Result<Startup> {
        if std::env::var_os("NOTIFY_SOCKET").is_none() {
            return Ok(Startup::silent());
        }
        let steps = Steps { text: text.to_owned(), last: clock::now(), limit: STEP_LIMIT };
        let steps = Arc::new(Mutex::new(steps));
        status(text);
        let ((stop, wait), of) = (channel(), Arc::clone(&steps));
        let thread =
            std::thread::Builder::new().name("startup".into()).spawn(move || extend_timeout(&of, &wait))?;
        Ok(Startup { steps, thread: Some((stop, thread)) })
    }

    /// Records a completed step.
    pub fn step(&self) {
        if self.thread.is_some() {
            self.steps.lock().last = clock::now();
        }
    }

    /// Records a completed step, and begins a new stage with this status text.
    pub fn stage(&self, text: &str) {
        self.long_stage(text, STEP_LIMIT);
    }

    /// Like [`Startup::stage`], but one step may take as long as `limit`.
    pub fn long_stage(&self, text: &str, limit: Duration) {
        if self.thread.is_none() {
            return;
        }
        let mut steps = self.steps.lock();
        (steps.last, steps.limit) = (clock::now(), limit);
        if steps.text != text {
            text.clone_into(&mut steps.text);
            status(text);
        }
    }
}

impl Drop for Startup {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            // The thread returns nothing, and any panic in it was already printed.
            let _ = thread.join();
        }
    }
}

fn extend_timeout(steps: &Mutex<Steps>, stop: &Receiver<()>) {
    loop {
        {
            let steps = steps.lock();
            let since_step = clock::now().saturating_duration_since(steps.last);
            if let Some(more) = extension(since_step, steps.limit) {
                send(&[NotifyState::ExtendTimeoutUsec(more)]);
            }
        }
        if stop.recv_timeout(EXTEND_EVERY) != Err(RecvTimeoutError::Timeout) {
            return;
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
    pub fn from_env() -> Watchdog {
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
    fn hung_startup_gets_no_extension() {
        assert_eq!(extension(Duration::ZERO, STEP_LIMIT), Some(20_000_000));
        assert_eq!(extension(STEP_LIMIT, STEP_LIMIT), None);
    }

    #[test]
    fn no_thread_runs_without_a_service_manager() {
        let startup = Startup::begin("x").unwrap();
        assert!(startup.thread.is_none());
        startup.step();
    }
}
