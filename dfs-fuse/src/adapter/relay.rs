//! Relays a tool's requests to the leader with the mount's credential and the caller's rights. [`dfs_proto::relay`] has the
//! protocol.
//!
//! Each directory handle has its own connection, because the master takes the user from the handshake.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use dfs_client::Caller;
use dfs_proto::conn::{CallError, Conn, DialError, Hello, LeaderDial, MasterList, Masters, Role, host_name};
use dfs_proto::frame::Outgoing;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Creds;
use dfs_proto::relay::{self, Part, REQUEST_MAX, RelayReply, RelayRequest, Relayed};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use fuser::{Errno, FileHandle, ReplyIoctl};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::tasks::Waiter;
use super::{Context, Shared};
use crate::procfs::{self, Capability};

/// The most open relays of one user, and of all. Each holds a connection, a request and a reply.
const PER_USER_MAX: usize = 64;
const RELAYS_MAX: usize = 512;
/// More supplementary groups would not fit into the handshake.
const GROUPS_MAX: usize = 2048;
/// The limit for connecting, which covers an election.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// The longest wait for a reply that a tool may ask for.
const CALL_LIMIT: Duration = Duration::from_mins(5);

/// The open relays, by directory handle.
#[derive(Debug, Default)]
pub(super) struct Relays(Mutex<HashMap<u64, Relay>>);

#[derive(Debug)]
struct Relay {
    /// The user who sent the first part. Any holder of the descriptor then has that user's rights, as with an open file.
    user: Creds,
    scope: Relayed,
    conn: Option<Conn>,
    request: Vec<u8>,
    /// The reply to the last request, which is `None` while that runs.
    reply: Option<watch::Receiver<Option<Arc<[u8]>>>>,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.conn.iter().for_each(Conn::close);
    }
}

impl Shared {
    /// Returns whether a `dfs` command uses the mount's connection, which a handover would break.
    pub(crate) fn is_relaying(&self) -> bool {
        !self.relays.0.lock().is_empty()
    }
}

impl Relays {
    pub(super) fn release(&self, handle: FileHandle) {
        self.0.lock().remove(&handle.0);
    }

    /// Records that the kernel has let this user change an attribute of the directory. The value names the relay, because
    /// another process of that user may see the directory read-only.
    pub(super) fn permit_changes(&self, caller: Caller, dir: Ino, value: &[u8]) {
        for (handle, relay) in self.0.lock().iter_mut() {
            let is_named = value == number_of(*handle).to_string().as_bytes();
            relay.scope.read_only &= !(is_named && (relay.user.uid, relay.scope.top) == (caller.uid, dir));
        }
    }

    /// Adds a part to the handle's request. Returns the request and its reply's channel once it is complete.
    fn take_part(
        &self,
        caller: Caller,
        (top, handle): (Ino, u64),
        part: Part<'_>,
    ) -> Result<Option<Job>, Errno> {
        let is_new = !self.0.lock().contains_key(&handle);
        // The master gives uid 0 every right, so a container's root must not pass for it.
        if is_new && caller.uid == 0 && !procfs::capable(caller, Capability::SysAdmin) {
            return Err(Errno::EPERM);
        }
        let user = is_new.then(|| user_of(caller));
        let mut relays = self.0.lock();
        if let Some(user) = user {
            let own = relays.values().filter(|relay| relay.user.uid == user.uid).count();
            if own >= PER_USER_MAX || relays.len() >= RELAYS_MAX {
                return Err(Errno::EMFILE);
            }
            let scope = Relayed { top, read_only: true };
            let relay = Relay { user, scope, conn: None, request: Vec::new(), reply: None };
            relays.entry(handle).or_insert(relay);
        }
        let relay = relays.get_mut(&handle).ok_or(Errno::EBADF)?;
        if relay.reply.as_ref().is_some_and(|reply| reply.borrow().is_none()) {
            return Err(Errno::EBUSY);
        }
        if part.total > REQUEST_MAX || part.offset > relay.request.len() {
            return Err(Errno::EINVAL);
        }
        relay.reply = None;
        relay.request.truncate(part.offset);
        relay.request.extend(part.bytes);
        // An empty message only opens the relay.
        if part.total == 0 || part.next().is_some() {
            return Ok(None);
        }
        let request = relay::decode(&std::mem::take(&mut relay.request)).ok_or(Errno::EINVAL)?;
        let (reply, receiver) = watch::channel(None);
        relay.reply = Some(receiver);
        let (user, conn) = (relay.user.clone(), relay.conn.clone());
        Ok(Some(Job { request, user, scope: relay.scope, conn, reply }))
    }
}

/// Returns the result of a [`relay::SEND`] on this handle.
fn number_of(handle: u64) -> i32 {
    i32::try_from(handle & 0x7fff_ffff).unwrap_or_default()
}

fn user_of(Caller { uid, gid, pid }: Caller) -> Creds {
    let mut groups = procfs::groups(pid).unwrap_or_default();
    groups.truncate(GROUPS_MAX);
    Creds { uid, gid, groups: Some(groups) }
}

/// A complete request.
struct Job {
    request: RelayRequest,
    user: Creds,
    scope: Relayed,
    conn: Option<Conn>,
    reply: watch::Sender<Option<Arc<[u8]>>>,
}

pub(super) fn send(cx: Context<'_>, handle: FileHandle, input: &[u8], reply: ReplyIoctl) {
    let Context { shared, caller, ino: dir } = cx;
    let part = Part::parse(input).ok_or(Errno::EINVAL);
    let job = match part.and_then(|part| shared.relays.take_part(caller, (dir, handle.0), part)) {
        Ok(job) => job,
        Err(code) => return reply.error(code),
    };
    reply.ioctl(number_of(handle.0), &[]);
    let Some(Job { request, user, scope, conn, reply }) = job else { return };
    let fs = Arc::clone(shared);
    shared.tasks.run_after_reply(async move {
        let run = async {
            match request {
                RelayRequest::Connect => {
                    conn.iter().for_each(Conn::close);
                    Box::pin(connect(&fs, handle.0, user, scope)).await
                }
                RelayRequest::Call { op, body, timeout_ms } => {
                    call(conn, op, body, Duration::from_millis(timeout_ms.into())).await
                }
            }
        };
        tokio::select! {
            result = run => drop(reply.send(Some(relay::encode(&result).into()))),
            // The handle was closed.
            () = reply.closed() => {}
        }
    });
}

pub(super) fn receive(cx: Context<'_>, handle: FileHandle, input: &[u8], reply: ReplyIoctl) {
    let pending = cx.shared.relays.0.lock().get(&handle.0).and_then(|relay| relay.reply.clone());
    let (Some(mut pending), Some(Part { offset, .. })) = (pending, Part::parse(input)) else {
        return reply.error(Errno::EINVAL);
    };
    let wait = async move { Ok(pending.wait_for(Option::is_some).await.ok().and_then(|done| done.clone())) };
    let waiter = Waiter { has_own_timeout: true, ..cx.caller.pid.into() };
    cx.shared.tasks.run_or_cancel(waiter, wait, move |result| match result {
        Ok(Some(message)) => reply.ioctl(0, &Part::of(&message, offset).to_argument()),
        Ok(None) => reply.error(Errno::EIO),
        Err(code) => reply.error(code),
    });
}

async fn connect(shared: &Shared, handle: u64, user: Creds, scope: Relayed) -> RelayReply {
    let addresses = shared.client.masters();
    let masters = match MasterList::of(addresses.iter().map(String::as_str)) {
        Ok(list) => Masters::new(list),
        Err(error) => return RelayReply::NotConnected(error.to_string()),
    };
    let name = format!("uid {}@{}", user.uid, host_name());
    let mut hello =
        Hello::new(Role::Tool, name, shared.client.cluster_id()).with_keyring(&shared.client.keyring());
    (hello.user, hello.relayed) = (Some(user), Some(scope));
    let dial = LeaderDial { follow: true, ..LeaderDial::calls_only(hello, CONNECT_LIMIT) };
    let (conn, welcome) = match masters.connect(&dial).await {
        Ok(connected) => connected,
        Err(DialError::NoLeader(why)) => return RelayReply::NoLeader(why),
        Err(error) => return RelayReply::NotConnected(error.to_string()),
    };
    let mut relays = shared.relays.0.lock();
    let Some(relay) = relays.get_mut(&handle) else {
        conn.close();
        return RelayReply::NotConnected("the relay was closed".to_owned());
    };
    relay.conn = Some(conn);
    RelayReply::Connected { welcome: Box::new(welcome), is_group: masters.learned().borrow().len() > 1 }
}

async fn call(conn: Option<Conn>, op: u16, body: Vec<u8>, timeout: Duration) -> RelayReply {
    let Some(op) = Op::from_code(op).filter(|op| relay::is_relayed(*op)) else {
        let why = "this command requires a credential; ask an administrator to run it, or name one with --credential";
        return RelayReply::Failed(Status::WrongRole, why.to_owned());
    };
    let Some(conn) = conn.filter(|conn| !conn.is_closed()) else { return RelayReply::Unsent };
    match conn.call_frame(Outgoing::new(op).with_meta(body.into()), timeout.min(CALL_LIMIT)).await {
        Ok(frame) => RelayReply::Done(frame.meta.into()),
        Err(CallError::Deadline) => RelayReply::TimedOut,
        Err(CallError::Closed | CallError::Connect(_)) => RelayReply::Closed,
        Err(CallError::Status(status, detail)) => RelayReply::Failed(status, detail),
        Err(error) => RelayReply::Failed(error.status(), error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(relays: &Relays, uid: u32, handle: u64) -> Result<(), Errno> {
        relays.take_part(Caller { uid, gid: uid, pid: 0 }, (Ino(7), handle), Part::of(&[], 0)).map(drop)
    }

    #[test]
    fn relays_are_bounded_per_user_and_in_total() {
        let relays = Relays::default();
        for handle in 0..RELAYS_MAX {
            let uid = u32::try_from(1 + handle / PER_USER_MAX).unwrap();
            assert_eq!(open(&relays, uid, handle as u64), Ok(()));
            let is_last_of_user = (handle + 1).is_multiple_of(PER_USER_MAX);
            assert!(!is_last_of_user || open(&relays, uid, 9999) == Err(Errno::EMFILE));
        }
        assert_eq!(open(&relays, 1000, 9999), Err(Errno::EMFILE));
        relays.release(FileHandle(0));
        assert_eq!(open(&relays, 1000, 9999), Ok(()));
    }

    #[test]
    fn oversized_and_misplaced_parts_are_refused() {
        let (relays, caller) = (Relays::default(), Caller { uid: 1, gid: 1, pid: 0 });
        let send = |offset, total| {
            relays.take_part(caller, (Ino(7), 1), Part { offset, total, bytes: &[0] }).map(drop)
        };
        assert_eq!([send(0, REQUEST_MAX + 1), send(1, 9)], [Err(Errno::EINVAL); 2]);
        assert_eq!([send(0, REQUEST_MAX), send(0, 9), send(1, 9)], [Ok(()); 3]);
    }

    #[test]
    fn changes_are_permitted_only_for_that_relay_user_and_directory() {
        let relays = Relays::default();
        assert_eq!([open(&relays, 1, 1), open(&relays, 2, 2), open(&relays, 1, 3)], [Ok(()); 3]);
        relays.permit_changes(Caller { uid: 1, gid: 1, pid: 0 }, Ino(7), b"1");
        relays.permit_changes(Caller { uid: 1, gid: 1, pid: 0 }, Ino(7), b"2");
        relays.permit_changes(Caller { uid: 2, gid: 2, pid: 0 }, Ino(8), b"2");
        assert_eq!([1, 2, 3].map(|handle| relays.0.lock()[&handle].scope.read_only), [false, true, true]);
    }
}
