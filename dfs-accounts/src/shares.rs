//! Share links: tokens that give visitors access to one file or directory.
//!
//! A link is the record `links/DIGEST`, where `DIGEST` is the SHA-256 of its token. The marker
//! `links-by-account/ACCOUNT_ID/DIGEST` lists it for its owner. The marker is written first and removed last, so no
//! working link is missing from that list. A link is rewritten only on condition that it is unchanged, so no update can
//! undo a revocation.
//!
//! A link to a folder stays with its inode. A link to a file passes only along the replacements that the master records.

use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_client::fs;
use dfs_proto::ids::Ino;
use dfs_proto::protect::TrackFile;
use serde::{Deserialize, Serialize};

use crate::accounts::{Accounts, Owner, User};
use crate::seal::is_sealed;
use crate::state::{self, Collection, State, if_exists, names};
use crate::{clock, secret, tools, uploads};

/// The most links of one account.
const LINKS_MAX: usize = 1000;
const LIFETIME_MAX: Duration = Duration::from_secs(3650 * 86_400);
/// The digits of a digest that identify a link in listings.
const ID_LEN: usize = 12;
/// How often a file is looked for if it is replaced during the search.
const LOCATE_ATTEMPTS_MAX: usize = 8;
const INDEX: &str = "links-by-account";
/// A marker without a link is left alone for this long, because its link may be about to be written.
const MARKER_GRACE: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Link {
    pub owner: Owner,
    /// Sealed; see [`Shares::token`]. Release 0.3.0 did not store it.
    #[serde(default)]
    pub token: Option<String>,
    /// The item at the time of creation. [`Shares::locate`] returns the current one.
    pub ino: u64,
    pub is_dir: bool,
    /// The directory at the time of creation, which tells the shared name from other hard links.
    #[serde(default)]
    pub dir: Option<u64>,
    /// The name at the time of creation, for listing a link whose target is gone.
    pub name: String,
    /// Visitors may add files and directories.
    pub upload: bool,
    /// An Argon2 hash, which also keys the visitors' cookies. Only [`Shares::find`] unseals it.
    pub password: Option<String>,
    pub created: u64,
    pub expires: u64,
}

/// A link with the name of its record.
#[derive(Clone, Debug)]
pub struct Stored {
    pub digest: String,
    pub link: Link,
}

impl Stored {
    /// Returns the public identifier, from which the token cannot be derived.
    pub fn id(&self) -> &str {
        id_of(&self.digest)
    }
}

/// Returns the [`Stored::id`] of a link's digest.
pub fn id_of(digest: &str) -> &str {
    digest.get(..ID_LEN).unwrap_or(digest)
}

/// The permissions and lifetime of a new link.
#[derive(Debug)]
pub struct Terms {
    pub lifetime: Duration,
    pub upload: bool,
    /// An Argon2 hash.
    pub password: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    State(#[from] state::Error),
    #[error(transparent)]
    Target(#[from] fs::Error),
    #[error("cannot create the link: {0}")]
    Invalid(&'static str),
    #[error("cannot create the link: the account has {LINKS_MAX} links; revoke some")]
    TooMany,
}

#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    /// Only releases 0.4.0 and 0.5.0 write it.
    #[serde(default)]
    place: Option<Place>,
}

/// The file that an earlier release last served.
#[derive(Debug, Serialize, Deserialize)]
struct Place {
    ino: u64,
}

/// The current item of a link.
#[derive(Clone, Debug)]
pub struct Target {
    /// In the owner's root.
    pub path: PathBuf,
    pub ino: u64,
    /// The shared directory, or the one that holds the shared file.
    pub dir: u64,
}

/// The part of an upload's record that names its link.
#[derive(Debug, Serialize, Deserialize)]
struct VisitorUpload {
    link: String,
}

/// The record `settings/site`.
#[derive(Debug, Serialize, Deserialize)]
struct Site {
    url: String,
}

#[derive(Debug)]
pub struct Shares {
    state: State,
    pub links: Collection<Link>,
}

impl Shares {
    pub fn new(state: &State) -> Shares {
        let version = |link: &Link| {
            let has_sealed = link.token.iter().chain(&link.password).any(|value| is_sealed(value));
            if has_sealed { state::SEALED_VERSION } else { state::VERSION }
        };
        Shares { state: state.clone(), links: state.collection("links").with_versions(version) }
    }

    /// Creates a link to `path`, and returns it with its token.
    pub async fn create(&self, user: &User, path: &Path, terms: Terms) -> Result<(String, Stored), Error> {
        let Terms { lifetime, upload, password } = terms;
        let target = user.fs.metadata(path).await?;
        let refusals = [
            (lifetime.as_secs() == 0 || lifetime > LIFETIME_MAX, "it must expire after 1 s to 3650 days"),
            (!target.is_dir() && !target.is_file(), "only files and folders can be shared"),
            (Ino(target.ino()).is_in_snapshot(), "items in snapshots cannot be shared; restore it first"),
            (upload && !target.is_dir(), "only a folder can accept uploads"),
        ];
        if let Some((_, reason)) = refusals.iter().find(|(applies, _)| *applies) {
            return Err(Error::Invalid(reason));
        }
        let (search, write) = (u16::from(target.is_dir()), if upload { 2 } else { 0 });
        user.fs.access(path, 4 | write | search).await?;
        let is_own_name = user.fs.symlink_metadata(path).await?.is_file();
        let path = if is_own_name { path.to_owned() } else { user.fs.path_of(target.ino()).await? };
        let dir = Some(user.fs.metadata(path.parent().unwrap_or(&path)).await?.ino());
        let owner = user.account.owner();
        // Listing removes the expired links.
        if self.digests(&owner).await?.len() >= LINKS_MAX && self.list(&owner).await?.len() >= LINKS_MAX {
            return Err(Error::TooMany);
        }
        let (token, created) = (secret::token(), clock::unix_now());
        let (digest, expires) = (secret::digest(&token), created + lifetime.as_secs());
        let name = path.file_name().map_or(owner.name.clone(), |name| name.to_string_lossy().into_owned());
        let sealed = Some(self.state.sealer.seal(&digest, &token).await?);
        let password = match password {
            Some(hash) => Some(self.state.sealer.seal(&digest, &hash).await?),
            None => None,
        };
        self.markers(&owner).put(&digest, &Marker { place: None }).await?;
        let (ino, is_dir) = (target.ino(), target.is_dir());
        let link = Link { owner, token: sealed, ino, is_dir, dir, name, upload, password, created, expires };
        self.links.put(&digest, &link).await?;
        let stored = Stored { digest, link };
        self.current_inode(&stored).await?;
        Ok((token, stored))
    }

    /// Returns the link of a token, unless it has expired or was revoked, or its password cannot be checked.
    pub async fn find(&self, token: &str) -> Result<Option<Stored>, state::Error> {
        let digest = secret::digest(token);
        let link = self.links.get(&digest).await?.filter(|link| clock::unix_now() < link.expires);
        let Some(mut link) = link else { return Ok(None) };
        if let Some(sealed) = &mut link.password {
            let Some(hash) = self.state.sealer.open(&digest, sealed).await? else { return Ok(None) };
            *sealed = hash;
        }
        Ok(Some(Stored { digest, link }))
    }

    /// Returns the token for showing a link again, if it is known.
    pub async fn token(&self, stored: &Stored) -> Result<Option<String>, state::Error> {
        let Some(sealed) = &stored.link.token else { return Ok(None) };
        self.state.sealer.open(&stored.digest, sealed).await
    }

    /// Returns the inode that a link shares now. The first call for a file makes the master track its replacements.
    pub async fn current_inode(&self, Stored { digest, link }: &Stored) -> Result<u64, state::Error> {
        if link.is_dir {
            return Ok(link.ino);
        }
        let place = self.markers(&link.owner).get(digest).await?.and_then(|marker| marker.place);
        let first = place.map_or(link.ino, |place| place.ino);
        Ok(self.track(digest, Some(Ino(first))).await?.map_or(first, |ino| ino.0))
    }

    /// Returns `None` if the master refuses, for example because the file is gone. The link then stays with its inode.
    async fn track(&self, digest: &str, ino: Option<Ino>) -> Result<Option<Ino>, state::Error> {
        // Listings show only the digits before these.
        let key = digest.get(ID_LEN..ID_LEN + 16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
        let Some(key) = key else { return Ok(None) };
        match self.state.tools.call(None, &TrackFile { key, ino }).await {
            Err(tools::Error::Refused(..)) => Ok(None),
            reply => Ok(reply?),
        }
    }

    /// Returns a link's current item, or `None` if the owner cannot reach it now.
    pub async fn locate(&self, owner: &User, stored: &Stored) -> Result<Option<Target>, Error> {
        let mut missing = None;
        for _ in 0..LOCATE_ATTEMPTS_MAX {
            let ino = self.current_inode(stored).await?;
            if missing.replace(ino) == Some(ino) {
                break;
            }
            if let Some(target) = if_reachable(find_item(&owner.fs, &stored.link, ino).await)?.flatten() {
                return Ok(Some(target));
            }
        }
        Ok(None)
    }

    /// Returns an account's links, newest first, and removes its expired ones.
    pub async fn list(&self, owner: &Owner) -> Result<Vec<Stored>, state::Error> {
        let mut links = Vec::new();
        for digest in self.digests(owner).await? {
            match self.links.get(&digest).await {
                Ok(Some(link)) if clock::unix_now() < link.expires => links.push(Stored { digest, link }),
                Ok(Some(_)) => drop(self.remove(owner, &digest).await?),
                Ok(None) => {}
                Err(error @ state::Error::Unreadable { .. }) => log::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }
        links.sort_by_key(|stored| std::cmp::Reverse(stored.link.created));
        Ok(links)
    }

    /// Revokes one of an account's links by its [`Stored::id`]. Returns whether it existed.
    pub async fn revoke(&self, owner: &Owner, id: &str) -> Result<bool, state::Error> {
        let digests = self.digests(owner).await?;
        let Some(digest) = digests.iter().find(|digest| digest.get(..ID_LEN) == Some(id)) else {
            return Ok(false);
        };
        let existed = self.remove(owner, digest).await?;
        if let Err(error) = self.free_uploads(&owner.id).await {
            log::warn!("the link is revoked, but its uploads remain until the hourly expiry: {error}");
        }
        Ok(existed)
    }

    /// Deletes the unfinished uploads of an account's visitors whose links have ended, because they use its quota.
    pub async fn free_uploads(&self, account_id: &str) -> Result<(), state::Error> {
        let parent = uploads::dir_of(&uploads::visitors_id(account_id), uploads::WEB);
        for id in names(&self.state.fs, &parent).await? {
            let dir = parent.join(id);
            let has_ended = async {
                let upload = self.state.collection(&dir).get(uploads::INFO).await?;
                let Some(VisitorUpload { link }) = upload else { return Ok(false) };
                Ok(self.links.get(&link).await?.is_none_or(|link| link.expires <= clock::unix_now()))
            };
            match has_ended.await {
                Ok(true) => uploads::remove(&self.state.fs, &dir).await?,
                Ok(false) => {}
                Err(error @ state::Error::Unreadable { .. }) => log::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Deletes expired links, those of removed accounts, their unfinished uploads, and the markers that a crash has left.
    /// Has the master track the files of earlier releases' links.
    pub async fn expire(&self, accounts: &Accounts) -> Result<(), state::Error> {
        for (digest, link) in self.links.list().await? {
            let account = accounts.users.get(&link.owner.name).await?;
            if link.expires <= clock::unix_now() || account.is_none_or(|account| account.id != link.owner.id)
            {
                self.remove(&link.owner, &digest).await?;
            } else {
                self.current_inode(&Stored { digest, link }).await?;
            }
        }
        let fs = &self.state.fs;
        for account in names(fs, Path::new(INDEX)).await? {
            self.free_uploads(&account).await?;
            let dir = Path::new(INDEX).join(account);
            for digest in names(fs, &dir).await? {
                let Some(marker) = if_exists(fs.metadata(dir.join(&digest)).await)? else { continue };
                let is_old =
                    clock::now().duration_since(marker.modified()).is_ok_and(|age| age > MARKER_GRACE);
                if is_old && !fs.try_exists(Path::new("links").join(&digest)).await? {
                    if_exists(fs.remove_file(dir.join(&digest)).await)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the file browser's URL, as the gateway that started last has recorded it.
    pub async fn site(&self) -> Result<Option<String>, state::Error> {
        Ok(self.state.collection::<Site>("settings").get("site").await?.map(|site| site.url))
    }

    pub async fn set_site(&self, url: &str) -> Result<(), state::Error> {
        // A write would wait for the session of a gateway that was killed.
        if self.site().await.is_ok_and(|known| known.as_deref() == Some(url)) {
            return Ok(());
        }
        self.state.collection("settings").put("site", &Site { url: url.to_owned() }).await
    }

    async fn remove(&self, owner: &Owner, digest: &str) -> Result<bool, state::Error> {
        let existed = self.links.remove(digest).await?;
        self.track(digest, None).await?;
        self.markers(owner).remove(digest).await?;
        Ok(existed)
    }

    fn markers(&self, owner: &Owner) -> Collection<Marker> {
        self.state.collection(Path::new(INDEX).join(&owner.id))
    }

    async fn digests(&self, owner: &Owner) -> Result<Vec<String>, state::Error> {
        Ok(names(&self.state.fs, &Path::new(INDEX).join(&owner.id)).await?)
    }
}

/// Maps the errors of an item that the owner cannot reach to `None`.
fn if_reachable<T>(result: fs::Result<T>) -> fs::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.errno(), libc::ENOTDIR | libc::EACCES | libc::ESTALE) => Ok(None),
        result => if_exists(result),
    }
}

async fn find_item(fs: &fs::Filesystem, link: &Link, ino: u64) -> fs::Result<Option<Target>> {
    if link.is_dir {
        return Ok(Some(Target { path: fs.path_of(ino).await?, ino, dir: ino }));
    }
    let is_shared = |found: fs::Metadata| found.is_file() && found.ino() == ino;
    if let Some(dir) = link.dir
        && let Some(path) = if_reachable(fs.path_of(dir).await)?.map(|dir| dir.join(&link.name))
        && fs.symlink_metadata(&path).await.is_ok_and(is_shared)
    {
        return Ok(Some(Target { path, ino, dir }));
    }
    let path = fs.path_of(ino).await?;
    let dir = fs.metadata(path.parent().unwrap_or(&path)).await?.ino();
    Ok(is_shared(fs.symlink_metadata(&path).await?).then_some(Target { path, ino, dir }))
}

/// Returns the address of a link on the file browser at `site`.
pub fn url(site: &str, token: &str) -> String {
    format!("{}/s/{token}", site.trim_end_matches('/'))
}
