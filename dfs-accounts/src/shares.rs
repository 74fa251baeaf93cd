//! Share links: tokens that give visitors access to one file or directory.
//!
//! A link is the record `links/DIGEST`, where `DIGEST` is the SHA-256 of its token. The marker
//! `links-by-account/ACCOUNT_ID/DIGEST` lists it for its owner. The marker is written first and removed last, so no
//! working link is missing from that list. It also holds the place of a shared file, which changes. The link itself is
//! never rewritten, so an update cannot undo a concurrent revocation.

mod target;

use std::path::Path;
use std::time::Duration;

use dfs_client::fs;
use dfs_proto::ids::Ino;
use serde::{Deserialize, Serialize};

use self::target::Place;
pub use self::target::Target;
use crate::accounts::{self, Accounts, Owner, User};
use crate::state::{self, Collection, State, if_exists, names};
use crate::tools::{self, Tools};
use crate::{clock, secret};

/// The most links of one account.
const LINKS_MAX: usize = 1000;
const LIFETIME_MAX: Duration = Duration::from_secs(3650 * 86_400);
/// The digits of a digest that identify a link in listings.
const ID_LEN: usize = 12;
const INDEX: &str = "links-by-account";
/// A marker without a link is left alone for this long, because its link may be about to be written.
const MARKER_GRACE: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Link {
    pub owner: Owner,
    /// For showing the link again. Release 0.3.0 did not store it.
    #[serde(default)]
    pub token: Option<String>,
    /// The item at the time of creation. [`Shares::locate`] returns the current one.
    pub ino: u64,
    pub is_dir: bool,
    /// The name at the time of creation, for listing a link whose target is gone.
    pub name: String,
    /// Visitors may add files and directories.
    pub upload: bool,
    /// An Argon2 hash.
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
        self.digest.get(..ID_LEN).unwrap_or(&self.digest)
    }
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
    #[error(transparent)]
    Trash(#[from] tools::Error),
    #[error("cannot create the link: {0}")]
    Invalid(&'static str),
    #[error("cannot create the link: the account has {LINKS_MAX} links; revoke some")]
    TooMany,
}

#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    /// Absent for a folder, and until a link of release 0.3.0 is first located.
    #[serde(default)]
    place: Option<Place>,
}

/// The links to one file.
#[derive(Debug, Default)]
pub struct Affected(Vec<(Stored, Place)>);

/// The record `settings/site`.
#[derive(Debug, Serialize, Deserialize)]
struct Site {
    url: String,
}

#[derive(Debug)]
pub struct Shares {
    state: State,
    links: Collection<Link>,
}

impl Shares {
    pub fn new(state: &State) -> Shares {
        Shares { state: state.clone(), links: state.collection("links") }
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
        // Of several hard links, the link follows the given one.
        let mut place = Place::at(&user.fs, path).await?;
        let path = if place.is_some() { path.to_owned() } else { user.fs.path_of(target.ino()).await? };
        if place.is_none() {
            place = Place::at(&user.fs, &path).await?;
        }
        let owner = user.account.owner();
        // Listing removes the expired links.
        if self.digests(&owner).await?.len() >= LINKS_MAX && self.list(&owner).await?.len() >= LINKS_MAX {
            return Err(Error::TooMany);
        }
        let (token, created) = (secret::token(), clock::unix_now());
        let (digest, expires) = (secret::digest(&token), created + lifetime.as_secs());
        let name = path.file_name().map_or(owner.name.clone(), |name| name.to_string_lossy().into_owned());
        self.markers(&owner).put(&digest, &Marker { place }).await?;
        let (ino, is_dir) = (target.ino(), target.is_dir());
        let link =
            Link { owner, token: Some(token.clone()), ino, is_dir, name, upload, password, created, expires };
        self.links.put(&digest, &link).await?;
        Ok((token, Stored { digest, link }))
    }

    /// Returns the link of a token, unless it has expired or was revoked.
    pub async fn find(&self, token: &str) -> Result<Option<Stored>, state::Error> {
        let digest = secret::digest(token);
        let link = self.links.get(&digest).await?.filter(|link| clock::unix_now() < link.expires);
        Ok(link.map(|link| Stored { digest, link }))
    }

    /// Returns a link's current item, or `None` if the owner cannot reach it now. Records where a shared file is.
    pub async fn locate(
        &self,
        tools: &Tools,
        owner: &User,
        stored: &Stored,
    ) -> Result<Option<Target>, Error> {
        if stored.link.is_dir {
            return Ok(target::find_folder(&owner.fs, stored.link.ino).await?);
        }
        let Some(known) = self.place(stored).await? else {
            let Some((place, path)) = target::find_file(&owner.fs, stored.link.ino).await? else {
                return Ok(None);
            };
            let target = place.target(path);
            self.set_place(stored, place).await;
            return Ok(Some(target));
        };
        let (place, target) = known.follow(&owner.fs, tools).await?;
        if place != known {
            self.set_place(stored, place).await;
        }
        Ok(target)
    }

    /// Locates the user's links to the file at `path`, and returns them. Pass them to [`Shares::left`] after moving or deleting it.
    pub async fn links_to(&self, tools: &Tools, user: &User, path: &Path) -> Result<Affected, Error> {
        let (owner, mut affected) = (user.account.owner(), Vec::new());
        let Some(file) = Place::at(&user.fs, path).await? else { return Ok(Affected::default()) };
        for digest in self.digests(&owner).await? {
            let place = self.markers(&owner).get(&digest).await?.and_then(|marker| marker.place);
            if place.is_some_and(|place| place.overlaps(&file))
                && let Some(link) = self.links.get(&digest).await?
            {
                let stored = Stored { digest, link };
                if self.locate(tools, user, &stored).await?.is_some_and(|target| file.is_of(&target)) {
                    affected.push((stored, file.clone()));
                }
            }
        }
        Ok(Affected(affected))
    }

    /// Records that a file was moved `to` another path, or deleted. Its links do not pass to the next file of its name.
    pub async fn left(&self, user: &User, Affected(links): Affected, to: Option<&Path>) {
        for (stored, place) in links {
            let moved = match to {
                Some(to) => Place::at(&user.fs, to).await.ok().flatten(),
                None => None,
            };
            self.set_place(&stored, moved.unwrap_or_else(|| place.abandoned())).await;
        }
    }

    async fn place(&self, stored: &Stored) -> Result<Option<Place>, state::Error> {
        Ok(self.markers(&stored.link.owner).get(&stored.digest).await?.and_then(|marker| marker.place))
    }

    /// Only logs a failure, so that links work in a full cluster. The next request tries again.
    async fn set_place(&self, stored: &Stored, place: Place) {
        let marker = Marker { place: Some(place) };
        if let Err(error) = self.markers(&stored.link.owner).put(&stored.digest, &marker).await {
            log::warn!("cannot record where the file of link {} is: {error}", stored.id());
        }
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
        match self.digests(owner).await?.iter().find(|digest| digest.get(..ID_LEN) == Some(id)) {
            Some(digest) => self.remove(owner, digest).await,
            None => Ok(false),
        }
    }

    /// Deletes expired links, those of removed accounts, and the markers that a crash has left. Locates the other
    /// links' files, to notice renames and deletions while nobody visits.
    pub async fn expire(&self, accounts: &Accounts, tools: &Tools) -> Result<(), state::Error> {
        for (digest, link) in self.links.list().await? {
            let account = accounts.users.get(&link.owner.name).await?;
            if link.expires <= clock::unix_now() || account.is_none_or(|account| account.id != link.owner.id)
            {
                self.remove(&link.owner, &digest).await?;
            } else if !link.is_dir {
                let stored = Stored { digest, link };
                match accounts.owner(&stored.link.owner).await {
                    Err(accounts::Error::State(error)) => return Err(error),
                    Err(_) | Ok(None) => {}
                    Ok(Some(owner)) => {
                        if let Err(error) = self.locate(tools, &owner, &stored).await {
                            log::warn!("cannot find the file of link {}: {error}", stored.id());
                        }
                    }
                }
            }
        }
        let fs = &self.state.fs;
        for account in names(fs, Path::new(INDEX)).await? {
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

/// Returns the address of a link on the file browser at `site`.
pub fn url(site: &str, token: &str) -> String {
    format!("{}/s/{token}", site.trim_end_matches('/'))
}
