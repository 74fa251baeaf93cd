//! Drives the core as its driver does, with chunk servers and clients that reply at once. Covers each flow from a
//! request to its last effect, including restarts.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod cluster;
mod fake;
mod dir_site;

mod chaos;

// One group per folder of the core.
mod admin {
    mod damage;
    pub(crate) mod fsck;
    mod goals;
    mod scrub;
}

mod scale {
    mod hot_rack;
    mod log_mirrors;
    mod servers;
}
mod control {
    mod disks;
    mod inventory;
    mod maintenance;
    pub(crate) mod routine;
    mod servers;
}

mod fs {
    mod acl;
    mod dir_batches;
    mod dir_grants;
    mod dir_recalls;
    mod pending_sizes;
    mod reservations;
    mod small_files;
    mod followers;
    mod files;
    mod holes;
    mod truncate;
    mod unshare;
    mod uploads;
    mod writers;
}

mod users {
    mod audit;
    mod fairness;
    mod limits;
}

mod protect {
    mod allowances;
    mod limits;
    mod restores;
    mod bad_replicas;
    mod snapshots;
    mod support;
    mod trash;
}

mod balancing {
    mod balance;
    mod cost;
    mod left_over;
    pub(crate) mod load;
    mod load_log;
}

mod replication {
    mod coding;
    mod comparison;
    mod content_ids;
    mod crash_losses;
    mod equality;
    mod finalize;
    mod garbage;
    mod removal;
    mod many_chunks;
    mod old_images;
    mod read_only;
    mod reclaim;
    mod recovery;
    mod repair;
    mod restored;
    pub(crate) mod space;
    mod suspects;
}

mod coherence {
    mod grants;
    mod locks;
    pub(crate) mod metadata_leases;
    mod readers;
    mod sessions;
    mod dir_leases;
    mod busy_dirs;
}

mod security {
    mod exports;
}

mod engine {
    mod format;
    pub(crate) mod hold;
    pub(crate) mod restart;
    mod state_hash;
}

mod group {
    mod commit;
    mod dir_grants;
    mod elections;
    mod failover;
    mod harness;
    mod members;
    mod migration;
    mod publish;
}
