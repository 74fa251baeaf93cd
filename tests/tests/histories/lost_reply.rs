//! Breaks a mount's connection at the reply to the open by which it accepts an offered grant. The resumed session then has the
//! grant, and must not use it with the size that the file had before another mount appended.
//!
//! A relay must recognise that reply, so this cluster has one master and no TLS.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use dfs_proto::header::HEADER_LEN;
use dfs_proto::request::Op as Request;
use dfs_tests::cluster::Cluster;
use dfs_tests::real::clock::eventually;
use rustix::fs::OFlags;

use crate::check::check_log;
use crate::history::Op;
use crate::process::Site;
use crate::rig::{apart, join};

/// How long the relay lets other requests overtake the repeated open, whose reply would correct the size.
const OPEN_DELAY: Duration = Duration::from_millis(500);

/// A request or a reply that the relay loses once.
#[derive(Debug, Default)]
struct Loss {
    is_due: AtomicBool,
    has_happened: AtomicBool,
}

impl Loss {
    fn arm(&self) {
        self.is_due.store(true, Ordering::SeqCst);
    }

    fn strikes(&self) -> bool {
        let is_due = self.is_due.swap(false, Ordering::SeqCst);
        self.has_happened.fetch_or(is_due, Ordering::SeqCst);
        is_due
    }

    fn has_happened(&self) -> bool {
        self.has_happened.load(Ordering::SeqCst)
    }
}

#[derive(Debug, Default)]
struct Relay {
    /// Its append then waits until the connection breaks, as it could behind another mount's appends.
    lock_request: Loss,
    /// The connection breaks with it.
    open_reply: Loss,
    has_resumed: AtomicBool,
}

impl Relay {
    /// Forwards each connection to the master, and returns the address at which it listens.
    fn start(self: Arc<Self>, master: String) -> io::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        thread::spawn(move || -> io::Result<()> {
            loop {
                let (client, master) = (listener.accept()?.0, TcpStream::connect(&master)?);
                for (from, to, are_replies) in [(&client, &master, false), (&master, &client, true)] {
                    let (from, to, relay) = (from.try_clone()?, to.try_clone()?, Arc::clone(&self));
                    thread::spawn(move || (relay.pass(&from, &to, are_replies), to.shutdown(Shutdown::Both)));
                }
            }
        });
        Ok(address)
    }

    fn pass(&self, mut from: &TcpStream, mut to: &TcpStream, are_replies: bool) -> io::Result<()> {
        to.set_nodelay(true)?;
        loop {
            let mut frame = vec![0; HEADER_LEN];
            from.read_exact(&mut frame)?;
            let length = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|nth| frame[at + nth])) as usize;
            frame.resize(HEADER_LEN + length(40) + length(44), 0);
            from.read_exact(&mut frame[HEADER_LEN..])?;
            let is = |op: Request| frame[6..8] == (op as u16).to_le_bytes();
            if !are_replies && is(Request::SetLock) && self.lock_request.strikes() {
                continue;
            }
            if are_replies && is(Request::Open) && self.open_reply.strikes() {
                return Ok(());
            }
            if !are_replies && is(Request::Open) && self.open_reply.has_happened() {
                let mut to = to.try_clone()?;
                thread::spawn(move || {
                    thread::sleep(OPEN_DELAY);
                    to.write_all(&frame)
                });
                continue;
            }
            to.write_all(&frame)?;
            self.has_resumed.fetch_or(are_replies && is(Request::ResumeSession), Ordering::SeqCst);
        }
    }
}

fn lose_the_reply(has_waiting_append: bool) {
    const APPENDING: OFlags = OFlags::WRONLY.union(OFlags::APPEND);
    let (cluster, relay) = (Cluster::up(&["--tcp"]), Arc::<Relay>::default());
    let address = Arc::clone(&relay).start(cluster.master_addrs()).expect("a relay");
    let mount = cluster.mount_process_with("relayed", &address, "tcp");
    let site = Site { dirs: [mount.root().to_owned(), cluster.mount(), cluster.mount()], planted: None };
    let history = Arc::default();
    let [mut appender, mut reader, mut elsewhere] = [(0, "appender"), (0, "reader"), (1, "elsewhere")]
        .map(|(mount, name)| site.process(&history, mount, name));
    elsewhere.open("log", APPENDING | OFlags::CREATE);
    // A write-only descriptor would wait for a turn at the grant instead of the lock.
    appender.open("log", OFlags::RDWR | OFlags::APPEND);
    reader.open("log", OFlags::RDONLY);
    elsewhere.append(16);
    let mut appending = None;
    if has_waiting_append {
        relay.lock_request.arm();
        appending = Some(thread::spawn(move || appender.append(16)));
        eventually("the append's lock request", || relay.lock_request.has_happened());
    }
    elsewhere.append(16);
    elsewhere.call(Op::Sync);
    relay.open_reply.arm();
    elsewhere.close();
    // The master makes its offer in response to a read.
    eventually("the reply to an open", || {
        thread::sleep(Duration::from_millis(150));
        reader.read(0, 4096);
        relay.open_reply.has_happened()
    });
    eventually("a resumed session", || relay.has_resumed.load(Ordering::SeqCst));
    if let Some(appending) = appending {
        join(appending);
    } else {
        for _ in 0..10 {
            reader.read(0, 4096);
            thread::sleep(OPEN_DELAY / 20);
        }
    }
    elsewhere.open("log", OFlags::RDONLY);
    elsewhere.read(0, 4096);
    check_log(&history.calls()).unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
fn read_after_a_lost_open_reply_reaches_the_end_of_the_file() {
    apart(|| lose_the_reply(false));
}

#[test]
fn append_during_a_lost_open_reply_goes_to_the_end_of_the_file() {
    apart(|| lose_the_reply(true));
}
