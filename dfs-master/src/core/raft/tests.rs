//! Tests of the node: as a sole voter, in a group with message loss and crashes, and with invalid messages.

mod alone;
mod group;
mod nonsense;
