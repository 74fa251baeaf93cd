//! Uploads in parts. A server keeps the parts in a directory of its own, and the master counts them against the quotas of
//! the file that they will become.

use serde::{Deserialize, Serialize};

use crate::ids::{Handle, Ino};
use crate::meta::{CreateStaged, Creds, Done, Name, NewMode, Opened, request};

/// Makes `dir` an upload, or changes its target. Files that are created in `dir` after the first request are its parts.
/// They get the goal and the storage settings of the target.
///
/// Fails with `NotFound` if `dir` is gone, `Stale` if `parent` is, `Loop` if `name` is a symlink, and `Quota`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChargeUpload {
    pub dir: Ino,
    /// The nearest existing directory above the target.
    pub parent: Ino,
    /// The target's name, if it is directly in `parent` and may replace a file.
    pub name: Option<Name>,
    /// Further bytes that must fit into the quotas now. They are not reserved.
    pub more: u64,
    /// The user who will create the target.
    pub creds: Creds,
    /// The user who keeps the parts. It must be root.
    pub keeper: Creds,
}
request!(ChargeUpload => Done);

/// [`CreateStaged`] for the file that joins the parts of the upload `dir`. No quota limits its writes, and its `Publish`
/// takes over the upload's charge. If `dir` is no upload, the file is an ordinary staged one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JoinUpload {
    pub dir: Ino,
    pub parent: Ino,
    pub name: Option<Name>,
    pub mode: NewMode,
    pub handle: Handle,
    pub creds: Creds,
    /// See [`ChargeUpload::keeper`].
    pub keeper: Creds,
}
request!(JoinUpload => Opened);

impl From<JoinUpload> for CreateStaged {
    fn from(JoinUpload { parent, name, mode, handle, creds, .. }: JoinUpload) -> CreateStaged {
        CreateStaged { parent, name, mode, handle, creds, queued: None, count: None }
    }
}
