//! Administrative code that `dfs` and `dfs-gateway` share.

pub mod adoption;
pub mod options;
pub mod output;
pub mod restore;
pub mod retry;
