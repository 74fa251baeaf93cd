//! Redeems a token for a credential.

use std::io;
use std::time::Duration;

use dfs_proto::conn::{
    CallError, ConnError, DialError, Hello, Keyring, LeaderDial, MasterList, Masters, Role,
};
use dfs_proto::security::{Credential, Identity, Issued, Join, PrivateKey, Token};
use dfs_proto::status::Status;

use crate::Authority;

const TIMEOUT: Duration = Duration::from_secs(10);
/// A change of leader interrupts an attempt. The next one has the same key, and so does not use the token again.
const ATTEMPTS: usize = 5;
const RETRY: Duration = Duration::from_millis(300);

/// The result of a join. The caller must store it, and should check beforehand that it can.
#[derive(Clone, Debug)]
pub struct Joined {
    pub identity: Identity,
    pub credential: Credential,
    /// For masters only.
    pub authority: Option<Authority>,
}

/// Joins through `masters`. The secret is sent only after a master has shown a certificate of the token's CA.
///
/// # Errors
/// If no master is reachable, or the token is refused. The message says what to do.
pub async fn join(token: &Token, masters: &MasterList, name: &str) -> io::Result<Joined> {
    let key = PrivateKey::generate().map_err(io::Error::other)?;
    let proof = key.prove(&token.secret.hash().0).map_err(io::Error::other)?;
    let request = Join { secret: token.secret.clone(), key: proof, name: name.to_owned() };
    let Issued { certificate, root, authority } = redeem(token, masters, &request).await?;
    let masters = masters.endpoints().iter().map(ToString::to_string).collect();
    let credential = Credential { masters, root, certificate, key };
    let identity = Keyring::fixed(credential.clone())?.identity().ok_or(io::ErrorKind::InvalidData)?;
    Ok(Joined { identity, credential, authority: authority.map(Authority) })
}

async fn redeem(token: &Token, list: &MasterList, request: &Join) -> io::Result<Issued> {
    let hello = Hello::new(Role::Tool, "dfs join", Some(token.cluster))
        .with_keyring(&Keyring::joiner(token.authority)?);
    let (masters, dial) = (Masters::new(list.clone()), LeaderDial::calls_only(hello, TIMEOUT));
    let mut is_sent = false;
    for _ in 0..ATTEMPTS {
        match masters.connect(&dial).await {
            Ok((conn, _)) => {
                let reply = conn.call(request, TIMEOUT).await;
                conn.close();
                match reply {
                    Ok(reply) => return Ok(reply.body),
                    Err(CallError::Closed | CallError::Deadline) => is_sent = true,
                    Err(CallError::Status(Status::NotLeader | Status::Overloaded, _)) => is_sent = true,
                    Err(CallError::Status(Status::Access, why)) => return Err(io::Error::other(why)),
                    Err(error) => return Err(io::Error::other(error)),
                }
            }
            Err(_) if is_sent => {}
            Err(error @ DialError::Connect(ConnError::Untrusted { .. })) => {
                return Err(io::Error::other(format!("the token was not sent: {error}")));
            }
            Err(error) => {
                return Err(io::Error::other(format!(
                    "cannot reach a master at {list}: {error}; check that it is running, or give its address with --master"
                )));
            }
        }
        tokio::time::sleep(RETRY).await;
    }
    Err(io::Error::other(
        "the leader did not complete the join; check `dfs status`, and try again with a new token if this one was used",
    ))
}
