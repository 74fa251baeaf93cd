//! Fetches trash entries and the retention from the master.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use dfs_manage::progress::Progress;
use dfs_manage::restore::plan::{Item, elapsed};
use dfs_proto::meta::Name;
use dfs_proto::protect::ListTrash;
use dfs_proto::status::Status;
use dfs_proto::words::shell_word;

use crate::connect::status_of;
use crate::location::Location;
use crate::output::shown;

pub(super) struct Listing {
    /// Oldest first, so the contents of a deleted directory precede it.
    pub(super) items: Vec<Item>,
    /// Whether the age limit has excluded entries.
    pub(super) has_older: bool,
}

impl Listing {
    /// Fetches the entries at or below `path`, which is `location` or a directory above it.
    pub(super) fn fetch(
        location: &Location,
        path: &Path,
        since: Option<Duration>,
    ) -> anyhow::Result<Listing> {
        location.require_live()?;
        // Start as high as possible, because each directory on the way may have a deleted predecessor. The mount can show
        // more than the credential's export, which the master reports as missing.
        let exists = |dir: &&Path| dir.starts_with(&location.top) && location.dir.starts_with(dir);
        let mut starts: Vec<&Path> = path.ancestors().filter(exists).collect();
        let request_from = |start: &Path| {
            let rest = path.strip_prefix(start)?.iter().map(|name| Name::from(name.as_bytes())).collect();
            anyhow::Ok(ListTrash { dir: location.inode_at(start)?, rest, from: 0 })
        };
        let mut request = request_from(starts.pop().unwrap_or(&location.top))?;
        let (mut listing, mut started) = (Listing { items: Vec::new(), has_older: false }, None);
        let _progress = Progress::show("reading the trash");
        loop {
            let page = location.conn.call_protect(&request);
            let is_missing = page.as_ref().is_err_and(|error| status_of(error) == Some(Status::NotFound));
            if let Some(lower) = starts.pop_if(|_| is_missing && started.is_none()) {
                request = request_from(lower)?;
                continue;
            }
            let page = page.with_context(|| format!("cannot list the trash of {}", location.name()))?;
            let now = *started.get_or_insert(page.now);
            for entry in page.entries {
                if since.is_some_and(|since| elapsed(entry.deleted, now) > since) {
                    listing.has_older = true;
                    continue;
                }
                let mut path = path.to_owned();
                path.extend(Path::new(OsStr::from_bytes(&entry.path)));
                listing.items.push(Item { path, entry });
            }
            let Some(next) = page.next else { return Ok(listing) };
            request.from = next;
        }
    }

    /// Explains why no entry was found.
    pub(super) fn explain_empty(&self, location: &Location) -> anyhow::Result<String> {
        let path = location.name();
        if self.has_older {
            return Ok(format!("The trash has only older entries for {path}; use a longer --since."));
        }
        let (whose, others) = if rustix::process::geteuid().is_root() {
            ("", "")
        } else {
            (" of yours", " Only its owner and root can see a deleted file.")
        };
        let retention = Retention::fetch(location)?.describe(location);
        Ok(format!("The trash has nothing{whose} for {path}.{others} {retention}"))
    }
}

/// The setting that applies in a location's directory.
#[derive(serde::Serialize)]
pub(super) struct Retention {
    pub(super) keep_s: u64,
    inherited: bool,
}

impl Retention {
    pub(super) fn fetch(location: &Location) -> anyhow::Result<Retention> {
        let request = ListTrash { dir: location.inode_at(&location.dir)?, rest: Vec::new(), from: u64::MAX };
        let list = location.conn.call_protect(&request);
        let list = list.with_context(|| format!("cannot read the retention of {}", shown(&location.dir)))?;
        Ok(Retention { keep_s: list.keep_s, inherited: list.is_inherited })
    }

    pub(super) fn describe(&self, location: &Location) -> String {
        let dir = location.spell(&location.dir);
        let (name, inherited) = (shown(&dir), if self.inherited { " (inherited)" } else { "" });
        if self.keep_s == 0 {
            let command = format!("dfs trash set {} --keep 24h", shell_word(&dir));
            return format!("The trash is off in {name}{inherited}; `{command}` turns it on.");
        }
        let units = [(86_400, "d"), (3600, "h"), (60, "min")];
        let (seconds, unit) =
            units.into_iter().find(|(seconds, _)| self.keep_s.is_multiple_of(*seconds)).unwrap_or((1, "s"));
        format!("Deletions in {name} are kept for {} {unit}{inherited}.", self.keep_s / seconds)
    }
}
