//! Secure clusters: connections carry identities, without cryptography. Machines join and are revoked while faults strike.
//!
//! A simulated master admits every connection, so its core alone must refuse a revoked principal.

mod oracle;

use std::sync::Arc;

use dfs_client::net::NetError;
use dfs_master::core::Redeem;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ClusterId, PrincipalId};
use dfs_proto::security::{
    Authn, Bootstrap, CreateToken, Fingerprint, Identity, Mode, PrincipalRole, Revoke, Squash,
};
use dfs_sim_disk::Rng;

pub(super) use self::oracle::Revocations;
use super::client::SimNet;
use super::fabric::Node;
use super::operator::Operator;
use super::{Shared, World};

const MASTER: PrincipalId = PrincipalId(1);
const ADMIN: PrincipalId = PrincipalId(2);
const RETRY_US: u64 = 100_000;
/// A revoked client keeps trying for up to this long. Then it is killed, and a new one joins in its place.
const REVOKED_LIFE_US: u64 = 6_000_000;

/// Returns the record that `dfs cluster create` leaves in the first master's directory.
pub(super) fn bootstrap() -> Bootstrap {
    Bootstrap {
        authority: Fingerprint::of(b"authority"),
        mode: Mode::Secure,
        replace: false,
        master: MASTER,
        admin: ADMIN,
        host: "first".to_owned(),
    }
}

/// Returns the identity that all masters share, or that of all tools.
pub(super) fn first_identity(cluster: ClusterId, role: PrincipalRole) -> Authn {
    let principal = if role == PrincipalRole::Master { MASTER } else { ADMIN };
    Authn::Principal(Identity { cluster, role, principal, generation: 1 })
}

fn token_request(rng: &mut Rng, role: PrincipalRole) -> CreateToken {
    CreateToken {
        hash: Fingerprint::of(&rng.bits().to_le_bytes()),
        role,
        name: None,
        uses: 1,
        lifetime_s: 3_600,
        path: None,
        read_only: false,
        squash: Squash::None,
        squash_groups: Default::default(),
    }
}

/// Gives `node` a credential, in a secure cluster. The requests are sent by the client or tool `via`, as a local admin.
pub(super) async fn join(shared: &Arc<Shared>, via: Node, node: Node, role: PrincipalRole) {
    let begin = |world: &mut World| {
        world.fabric.identities.insert(via, Authn::LocalAdmin);
        Rng::new(world.fabric.rng.bits())
    };
    let Some(mut rng) = shared.act(|world| world.shape.secure.then(|| begin(world))) else { return };
    let mut operator = Operator::new(SimNet::new(Arc::clone(shared), via));
    let mut token = token_request(&mut rng, role);
    let identity = loop {
        match redeem(shared, &mut operator, &token, node).await {
            Ok(Some(identity)) => break identity,
            // A leader whose clock is years ahead finds the token expired.
            Ok(None) => token = token_request(&mut rng, role),
            Err(_) => operator.hang_up(),
        }
        shared.sleep_us(RETRY_US).await;
    };
    operator.hang_up();
    shared.act(|world| {
        world.note([90, identity.principal.0, 0], || format!("{node:?} has joined as {identity:?}"));
        world.fabric.identities.insert(node, Authn::Principal(identity));
    });
}

/// Creates and redeems a token, and checks that it admits no second key (S2). A repetition has the same result.
async fn redeem(
    shared: &Shared,
    operator: &mut Operator,
    token: &CreateToken,
    node: Node,
) -> Result<Option<Identity>, NetError> {
    if operator.request(token).await?.refused.is_some() {
        return Ok(None);
    }
    let with_key =
        |key: &[u8]| Redeem { token: token.hash, key: Fingerprint::of(key), name: format!("{node:?}") };
    let identity = match operator.request(&with_key(b"first")).await? {
        Ok(identity) => identity,
        Err(why) if why.contains("expired") || why.contains("on hold") => return Ok(None),
        Err(why) => {
            shared
                .act(|world| world.violate("S2", format!("the first use of {node:?}'s token fails: {why}")));
            return Ok(None);
        }
    };
    if let Ok(second) = operator.request(&with_key(b"second")).await? {
        shared.act(|world| world.violate("S2", format!("one token admits {identity:?} and {second:?}")));
    }
    Ok(Some(identity))
}

/// Joins the chunk servers, which are running and being refused.
pub(super) async fn join_servers(shared: &Arc<Shared>) {
    let (tool, servers) = shared.act(|world| (world.new_client(Role::Tool, None), world.shape.servers));
    for num in 0..servers {
        join(shared, tool.node, Node::Server(num), PrincipalRole::ChunkServer).await;
    }
    shared.act(|world| world.stop(tool.node, false));
}

/// Revokes the credential of a running client.
pub(super) async fn revoke_client(shared: &Arc<Shared>, operator: &mut Operator, rng: &mut Rng) {
    let chosen = shared.act(|world| {
        let with_identity = |node| Some((node, world.fabric.identities.get(&node)?.identity()?));
        let mut clients: Vec<_> = world.live_clients().into_iter().filter_map(with_identity).collect();
        clients.retain(|(_, identity)| identity.role == PrincipalRole::Client);
        let which = usize::try_from(rng.below(clients.len().max(1) as u64)).ok()?;
        let (node, identity) = *clients.get(which)?;
        world.revocations.begin(node);
        Some((node, identity.principal))
    });
    let Some((node, principal)) = chosen else { return };
    let (later, life_us) = (Arc::clone(shared), rng.below(REVOKED_LIFE_US));
    tokio::spawn(async move {
        later.sleep_us(life_us).await;
        later.act(|world| world.is_alive(node).then(|| world.stop(node, false)));
    });
    let done = operator.request(&Revoke::Credential(principal)).await;
    shared.act(|world| {
        world.note([91, principal.0, 0], || format!("revoke {node:?}: {done:?}"));
        if done.is_ok_and(|report| report.refused.is_none()) {
            world.revocations.acknowledge(principal, world.fabric.now_us());
        }
    });
}

/// Exports the directory that all programs change, and usually dissolves the export again. Neither may disturb them.
pub(super) async fn export_shared(shared: &Arc<Shared>, operator: &mut Operator, rng: &mut Rng) {
    let token = CreateToken { path: Some("/shared".into()), ..token_request(rng, PrincipalRole::Client) };
    let done = operator.request(&token).await;
    shared.act(|world| world.note([92, token.hash.short(), 0], || format!("export /shared: {done:?}")));
    if rng.below(4) > 0 {
        shared.sleep_us(rng.below(1_000_000)).await;
        let done = operator.request(&Revoke::Token(PrincipalId(token.hash.short()))).await;
        shared.act(|world| world.note([93, token.hash.short(), 0], || format!("revoke its token: {done:?}")));
    }
}
