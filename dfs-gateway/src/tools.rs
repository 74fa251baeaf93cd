//! Placeholder, to be replaced by its owner.
#[derive(Debug)]
pub(crate) struct Tools;
impl Tools { pub(crate) fn new(_fs: &dfs_client::fs::Filesystem) -> Tools { Tools } }
