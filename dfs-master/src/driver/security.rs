//! The master's keys: follows the files in its `security` folder, passes the logged settings to the connections, and
//! signs the certificates that the core has approved.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use dfs_auth::Authority;
use dfs_master::core::{ConnId, Input, Redeem, Redeemed, Reissue};
use dfs_proto::conn::{Conn, Keyring, Responder};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::PrincipalId;
use dfs_proto::request::Op;
use dfs_proto::security::{
    Authn, Fingerprint, GetSealingKeys, Identity, Issued, Join, KeyProof, Mode, PrincipalRole, Renew,
    SealingKeys,
};
use dfs_proto::status::Status;

use crate::driver::start::Keys;
use crate::driver::{Driver, Inner, clock};

/// How often the folder is read.
const POLL: Duration = Duration::from_secs(1);

type Refusal = (Status, String);

/// The security state that was last passed to the core and the connections.
#[derive(Debug, Default)]
pub(super) struct Published {
    own: Option<Identity>,
    /// The master's principal in a bootstrap file that has yet to be deleted.
    bootstrap: Option<PrincipalId>,
    trust: Option<((u64, Option<u64>), bool)>,
}

impl Driver {
    pub(crate) fn keyring(&self) -> &Keyring {
        &self.keys.keyring
    }

    pub(crate) fn authority(&self) -> io::Result<Option<Authority>> {
        self.keys.files.load_authority()
    }

    /// Passes changed settings to the keyring, which closes the connections that they exclude.
    pub(super) fn publish_trust(&self, inner: &mut Inner) {
        let has_credential = inner.published.own.is_some();
        let version = Some((inner.core.trust_version(), has_credential));
        if std::mem::replace(&mut inner.published.trust, version) != version {
            let mut trust = inner.core.security().trust(None);
            // A master that has joined and not received the log yet must not be open meanwhile.
            if has_credential && trust.mode == Mode::Open {
                trust.mode = Mode::Secure;
            }
            self.keyring().set_trust(trust);
        }
    }

    /// Tells the core of a new credential, and of the bootstrap record that came with it.
    pub(crate) fn follow_credential(self: &Arc<Driver>) -> io::Result<()> {
        let Some(own) = self.keyring().identity().filter(|own| self.lock().published.own != Some(*own))
        else {
            return Ok(());
        };
        if (own.cluster, own.role) != (self.identity.cluster, PrincipalRole::Master) {
            return Err(io::Error::other(format!(
                "{} is not a master's credential of this cluster; replace it with `dfs join --force`",
                self.keys.files.credential().display()
            )));
        }
        let bootstrap =
            self.keys.files.load_bootstrap()?.filter(|bootstrap| bootstrap.master == own.principal);
        // A join or a renewal reports a missing CA.
        let key = self.signer().ok();
        let key =
            key.map(|ca| Fingerprint::of(&[b"dfs revocations\0".as_slice(), ca.0.key.pkcs8()].concat()));
        let mut inner = self.lock();
        if inner.published.own == Some(own) {
            // Another thread was faster.
            return Ok(());
        }
        inner.published.bootstrap = bootstrap.as_ref().map(|bootstrap| bootstrap.master);
        inner.inputs.extend(bootstrap.map(|bootstrap| Input::Bootstrap(Box::new(bootstrap))));
        inner.inputs.push_back(Input::OwnIdentity(own));
        inner.inputs.extend(key.map(Input::RevocationKey));
        inner.published.own = Some(own);
        self.drive(&mut inner);
        Ok(())
    }

    /// Follows the folder for as long as the process runs. The file I/O stays off the threads that serve requests.
    pub(crate) async fn maintain_keys(self: Arc<Driver>, renew_after: Duration) {
        let mut last_failure = String::new();
        loop {
            tokio::time::sleep(POLL).await;
            let driver = Arc::clone(&self);
            let result = tokio::task::spawn_blocking(move || driver.maintain_files(renew_after)).await;
            let result = result
                .map_err(io::Error::other)
                .and_then(|result| result.and_then(|()| self.follow_credential()));
            let failure = result.err().map(|error| error.to_string()).unwrap_or_default();
            if !failure.is_empty() && failure != last_failure {
                log::error!("cannot maintain this master's credential: {failure}");
            }
            last_failure = failure;
        }
    }

    fn maintain_files(&self, renew_after: Duration) -> io::Result<()> {
        let Keys { files, keyring } = &self.keys;
        keyring.reload();
        let Some((own, credential)) = keyring.identity().zip(keyring.credential()) else { return Ok(()) };
        if self.is_bootstrap_durable(own) {
            self.lock().published.bootstrap = None;
            std::fs::remove_file(files.bootstrap())?;
        }
        let written_s = std::os::unix::fs::MetadataExt::mtime(&files.credential().metadata()?);
        if clock::now().wall.sec.abs_diff(written_s) >= renew_after.as_secs() {
            let next = Identity { generation: own.generation.saturating_add(1), ..own };
            files.save_credential(&self.signer()?.issue(&next, credential.masters)?)?;
            keyring.reload();
            log::info!("renewed this master's key");
        }
        Ok(())
    }

    fn is_bootstrap_durable(&self, own: Identity) -> bool {
        let inner = self.lock();
        let state = inner.core.state();
        inner.published.bootstrap == Some(own.principal)
            && state.security.principals.contains_key(&own.principal)
            && inner.log.durable().entry.index >= state.applied
    }

    /// Returns the CA, after checking that it is the one of this master's credential.
    fn signer(&self) -> io::Result<Authority> {
        let root = self.keyring().credential().map(|credential| credential.root);
        self.authority()?.filter(|authority| Some(&authority.0.root) == root.as_ref()).ok_or_else(|| {
            io::Error::other(format!(
                "the CA's key {} is missing or belongs to another CA; copy it from another master or a backup",
                self.keys.files.authority().display()
            ))
        })
    }

    /// Serves the requests that need the CA's key.
    pub(super) fn key_request(self: &Arc<Driver>, conn: &Conn, frame: Frame, reply: Responder) {
        let (driver, conn) = (Arc::clone(self), conn.clone());
        tokio::spawn(async move {
            match driver.serve_with_key(&conn, &frame).await {
                Ok(out) => reply.send(out),
                Err((status, detail)) => reply.fail(status, &detail),
            }
        });
    }

    async fn serve_with_key(self: &Arc<Driver>, conn: &Conn, frame: &Frame) -> Result<Outgoing, Refusal> {
        let header = &frame.header;
        Ok(match (header.op, conn.peer().authn.identity()) {
            (Op::Join, _) => Outgoing::reply(header, &self.join(frame).await?),
            (Op::Renew, Some(caller)) => Outgoing::reply(header, &self.renew(frame, caller).await?),
            (Op::GetSealingKeys, _) => Outgoing::reply(header, &self.sealing_keys(conn, frame)?),
            (Op::ExportAuthority, _) => Outgoing::reply(header, &self.export_authority(conn)?),
            _ => return Err((Status::WrongRole, "only the holder of a credential can renew it".to_owned())),
        })
    }

    async fn join(self: &Arc<Driver>, frame: &Frame) -> Result<Issued, Refusal> {
        let Join { secret, key, name } = frame.decode().map_err(|_| (Status::Malformed, String::new()))?;
        let token = secret.hash();
        // Loaded first, so that a missing key does not use up the token.
        let authority = self.checked_signer(&key, &token.0)?;
        let redeemed = self.call_core(&Redeem { token, key: Fingerprint::of(&key.public.0), name }).await?;
        issue(&authority, redeemed, &key)
    }

    async fn renew(self: &Arc<Driver>, frame: &Frame, identity: Identity) -> Result<Issued, Refusal> {
        let Renew { key } = frame.decode().map_err(|_| (Status::Malformed, String::new()))?;
        let authority = self.checked_signer(&key, identity.to_uri().as_bytes())?;
        issue(&authority, self.call_core(&Reissue { identity }).await?, &key)
    }

    fn sealing_keys(&self, conn: &Conn, frame: &Frame) -> Result<SealingKeys, Refusal> {
        let GetSealingKeys { dir } = frame.decode().map_err(|_| (Status::Malformed, String::new()))?;
        if conn.peer().authn == Authn::Plaintext {
            return Ok(SealingKeys::default());
        }
        let may_seal = self.lock().core.admit_sealer(ConnId(conn.id()), dir)?;
        let authority = self.signer().map_err(|error| (Status::Io, error.to_string()))?;
        Ok(SealingKeys { keys: authority.0.sealing_keys(dir), may_seal })
    }

    fn checked_signer(&self, key: &KeyProof, purpose: &[u8]) -> Result<Authority, Refusal> {
        if !key.verifies(purpose) {
            return Err((Status::Invalid, "the proof of the key's possession is invalid".to_owned()));
        }
        self.signer().map_err(|error| (Status::Io, error.to_string()))
    }

    fn export_authority(&self, conn: &Conn) -> Result<Option<dfs_proto::security::AuthorityKey>, Refusal> {
        if self.keyring().identity().is_none() {
            return Ok(None);
        }
        let principal = conn.peer().authn.principal();
        let holder = principal.map_or_else(|| "a local admin".to_owned(), |id| format!("credential {id}"));
        log::info!("{holder} copies the CA's key");
        self.signer().map(|authority| Some(authority.0)).map_err(|error| (Status::Io, error.to_string()))
    }
}

fn issue(authority: &Authority, redeemed: Redeemed, key: &KeyProof) -> Result<Issued, Refusal> {
    let identity = redeemed.map_err(|why| (Status::Access, why))?;
    Ok(Issued {
        certificate: authority.certify(&identity, key).map_err(|error| (Status::Io, error.to_string()))?,
        root: authority.0.root.clone(),
        authority: (identity.role == PrincipalRole::Master).then(|| authority.0.clone()),
    })
}
