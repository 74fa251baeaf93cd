//! The logged fragments of an erasure-coded chunk.

use dfs_proto::coding::Shape;
use dfs_proto::ids::{ChunkId, ServerNum};
use serde::{Deserialize, Serialize};

/// An immutable piece of a stripe. Its server stores it like a finalized chunk, under an ID of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fragment {
    pub id: ChunkId,
    pub server: ServerNum,
    pub digest: u128,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stripe {
    pub shape: Shape,
    /// By number; `None` for a fragment that a namespace rebuild did not find.
    pub fragments: Vec<Option<Fragment>>,
}

impl Stripe {
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.shape.is_sound() && self.fragments.len() == usize::from(self.shape.code.width())
    }

    /// Returns the fragments with their numbers.
    pub fn numbered(&self) -> impl Iterator<Item = (u8, Fragment)> + '_ {
        (0..).zip(&self.fragments).filter_map(|(number, fragment)| Some((number, (*fragment)?)))
    }

    /// Returns the number of the fragment on a server.
    #[must_use]
    pub fn number_on(&self, server: ServerNum) -> Option<u8> {
        self.numbered().find(|(_, fragment)| fragment.server == server).map(|(number, _)| number)
    }

    /// Estimates the size of one fragment of a chunk that holds `bytes`.
    #[must_use]
    pub fn fragment_bytes(&self, bytes: u64) -> u64 {
        bytes.div_ceil(self.shape.code.data.into())
    }
}
