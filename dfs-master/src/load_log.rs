//! The load log: the policy's inputs for each second, as JSON lines. `docs/reference/load-log.md` specifies the format
//! for other tools. [`Encoder`] writes the lines, and [`Decoder`] reads them back into the records that the core
//! emitted.
//!
//! Owns only the format. The master's driver manages the files, and [`self::replay`] evaluates other thresholds.
//!
//! Invariant: each record round-trips unchanged, except for the policy's memory, which is derived from earlier records.

mod decode;
mod encode;
mod line;
pub mod replay;

pub use decode::{BadLine, Decoded, Decoder};
pub use encode::Encoder;
pub use line::{Begins, VERSION};
