//! Operator tasks, replication policy and monitoring.

mod admin;
mod coding;
mod doctor;
mod drain;
mod goals;
mod load;
mod maintenance;
mod many_replicas;
mod masters;
mod rebalance;
mod routine;
mod scale;
mod site;
