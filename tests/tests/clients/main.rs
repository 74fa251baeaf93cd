//! Coherence between several clients.

mod coherence;
mod databases;
mod differential;
mod directories;
mod growing_files;
mod locks;
mod page_cache;
mod programs;
mod races;
mod shared_files;
