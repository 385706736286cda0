//! Tests of the container lifecycle state machine.

mod behaviour;
mod fixture;
mod properties;
mod replicas;
mod table;
