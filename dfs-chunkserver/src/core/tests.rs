//! The core on a bench: three of them, each with a chunk store on a simulated disk, joined by a queue that a
//! test can hold back. The test plays the clients and the master.

mod bench;
mod clones;
mod closes;
mod full_disk;
mod learners;
mod holders;
mod leaves;
mod limits;
mod mend;
mod pipeline;
mod look;
mod many_replicas;
mod read_only;
mod reads;
mod recovery;
mod relay;
mod scrub;
mod syncs;
mod two_disks;
mod unreadable;
mod writes;
