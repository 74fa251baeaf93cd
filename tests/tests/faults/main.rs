//! Crashes, outages, full disks and corruption.

mod close;
mod crash;
mod damage;
mod durable_writes;
mod failed_filesystem;
mod failover;
mod full_disks;
mod kills;
mod matrix;
mod outage;
mod power;
mod read_only;
mod remount;
mod restart;
mod scrub;
mod sim;
mod small_files;
mod syncfs;
mod unmount;
mod unreadable;
