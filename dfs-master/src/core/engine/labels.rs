//! Formats paths, server names and chunk counts for messages.

use dfs_proto::ids::{Ino, ServerNum};
use dfs_proto::words::path_in_words;

use crate::core::Core;

/// Formats a number of chunks.
pub(crate) fn chunks(count: u64) -> String {
    if count == 1 { "1 chunk".to_owned() } else { format!("{count} chunks") }
}

impl Core {
    /// Returns an inode's path for an event.
    pub(crate) fn path_label(&self, ino: Ino) -> String {
        self.state.ns.path_of(ino).map_or(format!("inode {ino}"), |path| path_in_words(&path))
    }

    /// Returns the server's name, or its number if it is not in the registry.
    pub(crate) fn server_name(&self, server: ServerNum) -> String {
        self.state.servers.get(server).map_or_else(|| server.to_string(), |server| server.info.name.clone())
    }

    /// Returns the name and the number, because names need not be unique.
    pub(crate) fn server_label(&self, server: ServerNum) -> String {
        format!("{} ({server})", self.server_name(server))
    }
}

/// Begins a sentence about the servers that remain when one is taken out.
pub(crate) fn others_accept(count: usize) -> String {
    match count {
        0 => "no other server accepts".to_owned(),
        1 => "only 1 other server accepts".to_owned(),
        _ => format!("only {count} other servers accept"),
    }
}
