//! Requests from a client to the master, and the master's notifications: sessions, names, open files, chunk maps and
//! grants.
//!
//! Permission checks. The master checks each request against its [`Creds`]. The first attempt carries only a uid and
//! a gid; the client adds supplementary groups after `NeedGroups`. A mount's kernel has already checked the call with
//! rights that the master cannot see, so a mount repeats a refused request with [`Creds::KERNEL_CHECKED`].
//!
//! The header words of a master's reply:
//! - `word0`: the index of the log record on which the reply depends;
//! - `word1`: the master's time ([`crate::units::MasterMs`]);
//! - `word2`: the low 32 bits of the term;
//! - `word3`: the number of records up to that index that were not yet durable.
//!
//! The reply to a namespace change has a payload: the new attributes of the changed directories, as a list of [`Attr`].
//! The kernel invalidates them with every such change and requests them again before the next one.

mod allocation;
mod attr;
mod flags;
mod session;
mod name;
mod names;
mod files;
mod lock;
mod lease;
mod dir_lease;
mod dir_grant;
mod subjects;
mod publish;
mod keys;
mod version;
mod upload;
mod xattr_summary;

pub use allocation::{ALLOCATED_XATTR, allocated_length};
pub use attr::*;
pub use dir_grant::*;
pub use dir_lease::*;
pub use files::*;
pub use flags::InodeFlags;
pub use keys::*;
pub use lease::*;
pub use lock::*;
pub use name::Name;
pub use names::*;
pub use publish::*;
pub use session::*;
pub use subjects::{Reach, Subjects};
pub use upload::*;
pub use version::*;
pub use xattr_summary::{CAPABILITY, XattrSummary};

use serde::{Deserialize, Serialize};

/// Binds a message to its operation and its reply. The operation has the message's name, unless `as` names another.
macro_rules! request {
    ($name:ident => $reply:ty) => {
        $crate::meta::request!($name as $name => $reply);
    };
    ($name:ident as $op:ident => $reply:ty) => {
        impl $crate::request::Request for $name {
            const OP: $crate::request::Op = $crate::request::Op::$op;
            type Reply = $reply;
        }

        #[cfg(debug_assertions)]
        impl $name {
            /// Instantiates both decoders here. Development builds then share them, instead of compiling them in every crate.
            #[doc(hidden)]
            #[inline(never)]
            pub fn share_decoders(bytes: &[u8]) -> bool {
                $crate::frame::decode_message::<$name>(bytes).is_ok()
                    || $crate::frame::decode_message::<$reply>(bytes).is_ok()
            }
        }
    };
}
pub(crate) use request;

/// Returns whether a field has its default value, which messages leave out.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Decodes the directory attributes in the reply to a namespace change. Returns `None` if the payload has none.
#[must_use]
pub fn changed_dirs(payload: &[u8]) -> Option<Vec<Attr>> {
    // A change affects at most two directories, so a longer list is malformed.
    crate::frame::decode_message(payload).ok().filter(|dirs: &Vec<Attr>| (1..=2).contains(&dirs.len()))
}

/// An empty reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Done {}
