//! Administrative code that `dfs`, the gateway and the CSI driver share.

pub mod adoption;
pub mod leader;
pub mod options;
pub mod output;
pub mod restore;
pub mod retry;
