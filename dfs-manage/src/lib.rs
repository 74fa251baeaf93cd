//! Administrative code that `dfs`, the mirror, the gateway and the CSI driver share.

pub mod adoption;
pub mod diff;
pub mod leader;
pub mod options;
pub mod output;
pub mod progress;
pub mod restore;
pub mod retry;
pub mod storage;
