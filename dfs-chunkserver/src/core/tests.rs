//! Tests the core on a bench: several cores, each with a store on a simulated disk, joined by a queue that a test can
//! hold back. The test acts as the clients and the master.

mod bench;
mod clones;
mod closes;
mod contents;
mod durable_writes;
mod full_disk;
mod learners;
mod holders;
mod leaves;
mod limits;
mod block_repair;
mod pipeline;
mod look;
mod many_replicas;
mod moves;
mod read_only;
mod reads;
mod recovery;
mod relay;
mod scrub;
mod syncs;
mod two_disks;
mod unreadable;
mod writes;
