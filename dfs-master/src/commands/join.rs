//! `dfs-master join`: registers a new master with the leader, and creates its directory. The master receives the
//! metadata when it runs. In a secure cluster, `dfs join` has stored the master's credential in the directory.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use dfs_auth::MasterFiles;
use dfs_disk::Disk;
use dfs_disk::real::RealDisk;
use dfs_master::core::is_loopback;
use dfs_master::core::state::command::VERSION;
use dfs_master::wal::member::Member;
use dfs_master::wal::{self, EntryId};
use dfs_proto::conn::{
    CallError, Conn, Endpoint, Hello, LeaderDial, MasterList, Masters, PeerAddr, Role, host_name, port,
};
use dfs_proto::group::{JoinMaster, JoinReport, Joined};
use dfs_proto::ids::ClusterId;
use dfs_proto::status::Status;
use dfs_proto::words::shell_word;

use super::output::print_escaped;
use super::owner;
use crate::config::Join;
use crate::driver::start;

const TIMEOUT: Duration = Duration::from_secs(10);
/// A change of leader interrupts an attempt. The token makes the next one harmless.
const ATTEMPTS: usize = 5;

pub(crate) fn run(args: &Join) -> anyhow::Result<()> {
    let disk = start::prepare(&args.data)?;
    owner::preserve(&args.data, || join(args, &disk))
}

fn join(args: &Join, disk: &RealDisk) -> anyhow::Result<()> {
    let at = shell_word(&args.data);
    // A member whose directory cannot be created would have to be removed again.
    let needed = 2 * crate::config::log_config().segment_bytes;
    if disk.space().is_ok_and(|space| space.free < needed) {
        bail!("{at} has less than {} MiB free, which the log needs", needed >> 20);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (cluster, request, Joined { id, group, about, masters }) = runtime.block_on(register(args))?;
    let identity = start::identity(cluster, about);
    let JoinMaster { name, address, .. } = request;
    let create = || {
        if is_loopback(&address) && !MasterFiles::new(&args.data).credential().exists() {
            start::confine(disk, &address)?;
        }
        Member::joined(id, group, name, address.clone(), masters).store(disk)?;
        anyhow::Ok(wal::complete(disk, &identity, crate::config::log_config(), EntryId::default())?)
    };
    create().with_context(|| format!("cannot create {at}; undo the join with `dfs master remove {id}`"))?;
    let listen = match Endpoint::parse(&address, port::MASTER)?.port() {
        Some(port) if port != port::MASTER => format!(" --listen {address}"),
        Some(_) | None => String::new(),
    };
    print_escaped!(
        "joined cluster {cluster} as master {id} at {address}; start it with `dfs-master run --data {at}{listen}`"
    );
    Ok(())
}

async fn register(args: &Join) -> anyhow::Result<(ClusterId, JoinMaster, Joined)> {
    let name = args.name.clone().unwrap_or_else(host_name);
    let keyring = MasterFiles::new(&args.data).keyring()?;
    let hello = Hello::new(Role::Tool, "dfs-master join", None).with_keyring(&keyring);
    let mut dial = LeaderDial { follow: true, ..LeaderDial::calls_only(hello, TIMEOUT) };
    let (masters, token) = (Masters::new(args.master.clone()), start::random()? | 1);
    let mut address = args.advertise.as_ref().map(Endpoint::to_string);
    for _ in 0..ATTEMPTS {
        let (conn, welcome) =
            masters.connect(&dial).await.map_err(|error| anyhow!("cannot reach the leader: {error}"))?;
        dial.hello.cluster = Some(welcome.cluster);
        let own = address.take().map_or_else(|| own_address(&conn), Ok)?;
        let request = JoinMaster {
            token,
            name: name.clone(),
            address: address.insert(own).clone(),
            leader_address: leader_address(&conn, &args.master).await,
            record_version: VERSION,
        };
        match conn.call(&request, TIMEOUT).await.map(|reply| reply.body) {
            Ok(JoinReport { joined: Some(joined), .. }) => return Ok((welcome.cluster, request, joined)),
            Ok(JoinReport { refused, .. }) => bail!("cannot join: {}", refused.unwrap_or_default()),
            Err(CallError::Closed | CallError::Deadline | CallError::Status(Status::NotLeader, _)) => {
                conn.close()
            }
            Err(error) => bail!("cannot join: {error}"),
        }
    }
    bail!("the leader did not reply; if `dfs master list` shows {name}, remove it before you join again")
}

/// Returns this machine's IP address on the route to the leader, with the default port.
fn own_address(conn: &Conn) -> anyhow::Result<String> {
    let socket = TcpStream::from(conn.socket().try_clone_to_owned()?);
    let local = socket.local_addr().map_err(|_| anyhow!("give this master's address with --advertise"))?;
    Ok(SocketAddr::new(local.ip().to_canonical(), port::MASTER).to_string())
}

/// Returns the leader's address. A given host name is preferred if it means the leader alone, because it survives a
/// change of IP address.
async fn leader_address(conn: &Conn, given: &MasterList) -> String {
    let reached: &PeerAddr = &conn.peer().addr;
    if let [name @ Endpoint::Name(..)] = given.endpoints()
        && name.resolve().await.is_ok_and(|addrs| addrs == [reached.clone()])
    {
        return name.to_string();
    }
    reached.to_string()
}
