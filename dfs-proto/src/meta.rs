//! Client to master: sessions, names, open files, chunk maps and grants; and what the master pushes back.
//!
//! Permission checks. The master checks each request against its [`Creds`]. The first attempt carries only a uid and
//! a gid; the client adds supplementary groups after `NeedGroups`. A mount's kernel has already checked the call with
//! rights that the master cannot see, so a mount repeats a refused request with [`Creds::KERNEL_CHECKED`].
//!
//! Header words of a reply from the master: `word0` log index of the record that the answer rests on,
//! `word1` the master's time ([`crate::units::MasterMs`]), `word2` the term's low 32 bits, `word3` how many records of
//! the log, up to that index, were not yet on disk.
//!
//! Payload of a reply to a change of names: the attributes, after it, of the directories that it changed, as
//! a list of [`Attr`]. The kernel forgets them with every such change and asks before the next one.

mod attr;
mod flags;
mod session;
mod name;
mod names;
mod files;
mod lock;
mod lease;
mod publish;

pub use attr::*;
pub use files::*;
pub use flags::InodeFlags;
pub use lease::*;
pub use lock::*;
pub use name::Name;
pub use names::*;
pub use publish::*;
pub use session::*;

// Release 0.2.0 had the operator's messages here.
#[doc(hidden)]
pub use crate::admin::*;

use serde::{Deserialize, Serialize};

/// Binds a message to its operation and its reply.
macro_rules! request {
    ($name:ident => $reply:ty) => {
        impl Request for $name {
            const OP: Op = Op::$name;
            type Reply = $reply;
        }
    };
}
pub(crate) use request;

/// The directories in the payload of a reply to a change of names; `None` when it names none.
#[must_use]
pub fn changed_dirs(payload: &[u8]) -> Option<Vec<Attr>> {
    // Two at most: whoever sends more is not understood.
    crate::frame::decode_message(payload).ok().filter(|dirs: &Vec<Attr>| (1..=2).contains(&dirs.len()))
}

/// A reply with nothing to say.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Done {}
