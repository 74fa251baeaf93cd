//! Mutations: bugs that are injected to show that the tests detect them.
//!
//! They exist only in a build with `--cfg dfs_planted`. There, the environment variable `DFS_PLANTED` names the one active
//! mutation, and `planted!` tests for it at the site of the bug. In every other build, `planted!` is `false`.
//!
//! `scripts/planted.sh` runs them all, and reports the test that detects each.

/// Returns whether a mutation is active.
#[cfg(not(dfs_planted))]
#[macro_export]
macro_rules! planted {
    ($mistake:ident) => {
        false
    };
}

/// Returns whether a mutation is active.
#[cfg(dfs_planted)]
#[macro_export]
macro_rules! planted {
    ($mistake:ident) => {
        $crate::planted::is_active($crate::planted::Mistake::$mistake)
    };
}

#[cfg(dfs_planted)]
pub use active::{Mistake, active, is_active, reached};

#[cfg(dfs_planted)]
mod active {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering};

    macro_rules! mistakes {
        ($($(#[$what:meta])* $name:ident,)*) => {
            #[derive(Clone, Copy, PartialEq, Eq, Debug)]
            pub enum Mistake {
                $($(#[$what])* $name,)*
            }

            const ALL: &[Mistake] = &[$(Mistake::$name,)*];
        };
    }

    mistakes! {
        /// A write is acknowledged before the last member has it (I4).
        AckOneShort,
        /// A server reports a removed replica as never written, so readers get zeros (R1).
        GoneIsEmpty,
        /// A client may cache a file while an abandoned write can still take effect.
        CacheUnsettled,
        /// A creation takes the room that a staged inode has reserved under a quota (N5).
        ReservationsIgnored,
        /// A writer answers a follower's read without flushing (R7).
        FollowedWithoutFlush,
        /// A new leader grants a lock before all sessions have reclaimed theirs.
        LockTooSoon,
        /// A client does not reclaim its locks from a new leader.
        LockNotClaimed,
        /// A client returns a write grant without reporting the locks that it granted itself.
        LockNotReported,
        /// A handle is reopened although it lost a lock with its session.
        ReopenWithoutLock,
        /// A metadata change returns before other clients have invalidated their caches.
        ChangeNotAwaited,
        /// A client confirms an invalidation without invalidating the kernel's cache.
        KernelNotCalled,
        /// The first sync of a chunk file omits its directory (F2).
        SkipDirSync,
        /// A chunk sync reports success without syncing (F2).
        SkipDataSync,
        /// A durable write is acknowledged before a member's sync (I9).
        DurableBeforeSync,
        /// A recovery does not increase the chunk's version.
        SameVersion,
        /// A member is excluded before it is fenced (I7).
        ExcludeUnfenced,
        /// A replica is removed before its server confirms that it has stopped serving it.
        LeaveUnfenced,
        /// A new leader assumes that an unregistered server has no lease (L4).
        NewMasterDoesNotWait,
        /// The base of a recovery is chosen as if every member had rebooted.
        BaseIgnoresClass,
        /// A recovery does not record that it may have lost data (F2).
        LossNotRecorded,
        /// A recovery discards the table that deduplicates retried writes (I23).
        ForgetOps,
        /// A chunk server serves after its lease has expired (I6).
        ServeWithoutLease,
        /// The lease is checked before a disk read, but not after it (R3).
        LeaseCheckedOnce,
        /// A read ignores a write that began during its disk access (R3).
        OvertakenRead,
        /// A secondary serves data that some members lack (R2).
        ShowPending,
        /// A client accepts data that was read under a possibly expired lease (R4).
        SkipReadBound,
        /// A partial block write does not verify the rest of the block (I13).
        MergeUnverified,
        /// The retry of a failed sync reports success (I22).
        SyncErrorForgotten,
        /// A restarted server trusts the page cache of a disk whose sync failed (I22).
        SuspectForgotten,
        /// A replica is created while its predecessor's file is being removed (I17).
        BegunOnTrash,
        /// A replica is written while it moves to another disk (I4).
        MovedUnheld,
        /// A chunk of only holes is dropped while other sessions may retry a write to it (I23).
        DropBesideOthers,
        /// A learner becomes a member without a backfill.
        LearnerUnfilled,
        /// A backfill keeps a stale block whose CRC equals the primary's (I27).
        BackfillTrustsCrc,
        /// A recovery keeps a member that missed a write in flight, because its digest equals the base's (I27).
        RecoveryTrustsDigest,
        /// A recovery keeps a member that lost writes in a power cut, for the same reason (I27).
        PowerCutTrustsDigest,
        /// A recovery keeps a member whose disk was restored from an older image, for the same reason (I27).
        RestoredDiskTrustsDigest,
        /// A replica is deleted because the master's log does not know its chunk (I17).
        DeleteFromInventory,
        /// A chunk server obeys a master of an older term (I20).
        ObeyOlderMaster,
        /// A new leader issues IDs from its predecessor's range (I1).
        ReuseIds,
        /// The master accepts a size from before a truncation (I21).
        OldEpochCommit,
        /// A chunk server accepts a write from before a truncation (I21).
        OldEpochWrite,
        /// A truncation does not zero the rest of the last chunk.
        SkipZero,
        /// A reply is sent before its log record is durable (I9).
        ReplyBeforeDurable,
        /// A log sync reports success without syncing (I25).
        LogNotSynced,
        /// A log mirror reports records that it has not synced.
        MirrorNotSynced,
        /// A server deletes its log mirror before the chosen ones are complete.
        MirrorDeletedEarly,
        /// A session expires after half of its lease (L7).
        SessionCutShort,
        /// Another client's change leaves a directory lease in force (N1).
        DirLeaseSurvivesChange,
        /// Another client's request is served while the directory is granted (N2).
        GrantedDirVisible,
        /// A snapshot does not recall the directory grants in its tree (N2).
        SnapshotSkipsDirRecall,
        /// A synchronous change overtakes the client's queued changes (N3).
        ChangeOvertakesQueue,
        /// A queued size is sent before its data is acknowledged (N4).
        SizeBeforeData,
        /// The pending size of a failed client is applied whatever its chunk contains (N4).
        PendingSizeUnchecked,
        /// The replicas of a coded chunk are deleted while a fragment is not served (E3).
        ReplicasDeletedEarly,
        /// A stripe is committed with two fragments under each other's numbers (E1).
        FragmentsSwapped,
        /// A stripe with wrong parity is committed, because no server has decoded it (E1).
        StripeNotVerified,
        /// Two fragments of a stripe are placed on one host (E2).
        FragmentsShareHost,
        /// A client takes a fragment that it cannot read for zeros (E4).
        LostFragmentIsZeros,
        /// A chunk keeps its content epoch when it is reopened for a writer (C1).
        ContentEpochKept,
        /// The master names a content ID whose finalization a power cut can still undo (C2).
        ContentIdBeforeDurable,
        /// A client caches the data of a read without checking afterwards that no write has overlapped it (C3).
        CacheFillUnchecked,
        /// A client keeps using a content ID after it has got a write location for the chunk (C3).
        ContentIdSurvivesWrite,
        /// A client releases a write grant without flushing its buffer.
        GrantBackUnflushed,
        /// A failed writeback is not reported to the application (I24).
        LossNotLatched,
        /// Closing a duplicated descriptor consumes the error that the others must report (I24).
        CloseTakesError,
        /// A client writes to a chunk location from before a truncation.
        PlaceFromBeforeCut,
        /// A write-through call records completed pieces by chunk index and skips the other pieces of that chunk.
        PiecesByChunk,
        /// A leader serves after its leader lease has ended (G1).
        ReadWithoutLeaderLease,
        /// A restarted master votes while the lease that it supported may still be valid (G1).
        VoteAfterRestart,
        /// A leader keeps serving while it hands over (G1).
        LeaseSurvivesHandOver,
        /// A leader that steps down refuses proposals that may still be committed (G2).
        NotLeaderForUndecided,
        /// A restarted master applies its whole log because its checkpoint shows one voter (I25).
        SoleVoterFromOldConf,
        /// A master with learners commits records that it has not synced (I25).
        UnsyncedWithLearner,
        /// Chunk servers receive the index of records that are synced but not committed (G3).
        MarkAboveCommit,
        /// A master that leads again keeps the grants and locks of its earlier term (G2).
        SoftSurvivesStepDown,
        /// After a continued registration, a server keeps serving replicas whose changes it may have missed (L5).
        ContinueSkipsEvent,
        /// A file is opened for writing, or locked, without a logged claim (G4).
        WriteClaimNotLogged,
        /// A snapshot is logged while chunks in it are still open for writing (P2).
        SnapshotSkipsFinalize,
        /// A snapshot does not pause the clients that buffer writes (P2).
        SnapshotSkipsPause,
        /// A chunk that a snapshot holds gets a tombstone when its live file drops it (P3).
        TombstoneForHeldChunk,
        /// A chunk that a snapshot holds is written in place (P3).
        WriteToHeldChunk,
        /// A checkpoint is offered with members that were added after it (G5).
        SnapshotWithLaterConf,
        /// A peer gets the rights of the role that it announces, not of its certificate (S1).
        RoleFromHello,
        /// A joiner sends its token to a master whose CA it has not checked (S2).
        SecretBeforePin,
        /// A token admits more machines than it has uses (S2).
        TokenReused,
        /// A client resumes the session of another principal (S3).
        ResumeForeignSession,
        /// A resumed session's claims are not checked against its export (S4).
        ClaimOutsideExport,
        /// A capability is valid for any holder (S3).
        SealIgnoresPrincipal,
        /// A revoked principal keeps its connections (S5).
        RevokedStaysConnected,
        /// A peer with a credential continues in plaintext when the other end refuses TLS (S6).
        PlaintextFallback,
        /// The end of a message stays in the TLS buffer when the socket is full.
        CiphertextNotFlushed,
    }

    /// # Panics
    /// When the environment names an unknown mutation, because the run would test nothing.
    static ACTIVE: LazyLock<Option<Mistake>> = LazyLock::new(|| {
        let name = std::env::var("DFS_PLANTED").ok().filter(|name| !name.is_empty())?;
        let found = ALL.iter().find(|mistake| format!("{mistake:?}") == name);
        Some(*found.unwrap_or_else(|| panic!("DFS_PLANTED={name} is none of {ALL:?}")))
    });
    static REACHED: AtomicU64 = AtomicU64::new(0);

    /// Returns the active mutation.
    #[must_use]
    pub fn active() -> Option<Mistake> {
        *ACTIVE
    }

    #[must_use]
    pub fn is_active(mistake: Mistake) -> bool {
        let active = *ACTIVE == Some(mistake);
        if active {
            REACHED.fetch_add(1, Ordering::Relaxed);
        }
        active
    }

    /// Returns how often the active mutation's site was reached.
    #[must_use]
    pub fn reached() -> u64 {
        REACHED.load(Ordering::Relaxed)
    }
}
