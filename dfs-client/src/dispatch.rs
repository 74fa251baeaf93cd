//! The `dispatch` folder.

mod takeover;
