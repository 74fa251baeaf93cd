//! The harness for system tests: reference models, a whole-cluster simulator, and clusters of real processes.

pub mod cluster;
pub mod admin;
pub mod late;
pub mod model;
pub mod real;
pub mod crash;
pub mod replica;
pub mod rot;
pub mod record;
pub mod sandbox;
pub mod sim;
pub mod stop;
