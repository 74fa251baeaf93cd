//! The columns of the table of operations, and the combinations that a row may have.

use super::Op;

/// The description of one operation.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Row {
    pub route: Route,
    pub retry: Retry,
    pub audit: Audit,
    pub hold: Hold,
    pub freeze: Freeze,
    pub export: Confine,
    pub(crate) subject: Subject,
    /// The verified roles that may call it. Every connection checks them before a request reaches a handler.
    pub(crate) callers: u8,
}

/// The bits of [`Row::callers`].
pub(crate) mod callers {
    pub(crate) const MASTER: u8 = 1;
    pub(crate) const SERVER: u8 = 1 << 1;
    pub(crate) const CLIENT: u8 = 1 << 2;
    pub(crate) const ADMIN: u8 = 1 << 3;
    pub(crate) const MONITOR: u8 = 1 << 4;
    pub(crate) const JOINER: u8 = 1 << 5;
    /// A plaintext peer of an open or mixed cluster. Handlers then rely on the role that it announced.
    pub(crate) const OPEN: u8 = 1 << 6;
    pub(crate) const PRINCIPALS: u8 = MASTER | SERVER | CLIENT | ADMIN | MONITOR;
}

/// The handlers of the leading master that serve an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// The handlers for client sessions. Tools may open sessions too.
    Client,
    /// The handlers for chunk servers.
    Server,
    /// The handlers for administrative tools.
    Tool,
    /// None: the connection, any master, the master's driver, a chunk server or a client serves it.
    Other,
}

/// The effect of sending a request again after its reply was lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    /// None, because it changes nothing.
    Reads,
    /// It is idempotent.
    Safe,
    /// It carries a request ID, and the master's reply cache makes it take effect once.
    Mutation,
    /// It could take effect twice, or fail because it took effect. Tools report an unknown outcome.
    Once,
}

/// How a request gets into the event log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audit {
    No,
    /// The dispatcher records it as a command line, also if it is refused: see [`CommandOp`](super::CommandOp).
    Command,
    /// The request's handler records it, with details that the dispatcher lacks.
    Handler,
}

/// The treatment of a request while the master is on hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Hold {
    /// It reaches its handler. The log still refuses every record.
    Serve,
    /// It reaches its handler only in a recovery session, which accepts metadata that may be old.
    Recovery,
    /// It fails with `Hold`.
    Refuse,
}

/// The treatment of a request while a tree is frozen for a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freeze {
    /// It cannot add a writer to the tree. Write capabilities are withheld separately, where they are issued.
    No,
    /// It is delayed if it would add a writer to the tree: see [`DelayedOp`](super::DelayedOp).
    Delay,
}

/// How a request is confined to the caller's export.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Confine {
    /// It names only the caller's own state, or a client credential may not call it.
    No,
    /// The dispatcher checks the inodes of a session's request, and maps its users: see [`InodeOp`](super::InodeOp).
    Inodes,
    /// The dispatcher checks the path of a tool's request against the export and the user's rights: see
    /// [`PathOp`](super::PathOp).
    Path,
    /// Its handler checks the export, or on a chunk server the capability.
    Handler,
}

/// The object that `dfs ops` shows for a request in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Subject {
    No,
    /// The inode in the message's first field.
    Inode,
    /// The chunk and the inode in its binary metadata.
    Chunk,
}

impl Row {
    /// Panics if a column has a value that the row's route would ignore, or that leaves a gap.
    const fn check(&self, op: Op) {
        let (is_client, is_tool) = (matches!(self.route, Route::Client), matches!(self.route, Route::Tool));
        let needs_session = matches!(self.retry, Retry::Mutation)
            || !matches!(self.hold, Hold::Serve)
            || matches!(self.freeze, Freeze::Delay)
            || matches!(self.export, Confine::Inodes);
        assert!(is_client || !needs_session, "this rule applies only to the route `Client`");
        let needs_tool = matches!(self.audit, Audit::Command) || matches!(self.export, Confine::Path);
        assert!(is_tool || !needs_tool, "this rule applies only to the route `Tool`");

        let is_unconfined = matches!(self.export, Confine::No);
        let names_inode = matches!(self.retry, Retry::Mutation) || !matches!(self.subject, Subject::No);
        assert!(!(is_client && names_inode && is_unconfined), "a request on an inode must be confined");

        // These are routine upkeep of the caller's own credential or links.
        if is_tool && !matches!(op, Op::Renew | Op::WatchTrust | Op::TrackFile) {
            let changes = !matches!(self.retry, Retry::Reads);
            assert!(!(changes && matches!(self.audit, Audit::No)), "a tool's change must be audited");
            assert!(
                self.callers & callers::CLIENT == 0 || !is_unconfined,
                "a client's command must be confined"
            );
        }
    }
}

const _: () = {
    let mut at = 0;
    while at < Op::ALL.len() {
        Op::ALL[at].row().check(Op::ALL[at]);
        at += 1;
    }
};
