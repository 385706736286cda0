//! Tests of the container lifecycle state machine.

mod behaviour;
mod fixture;
mod members;
mod properties;
mod replicas;
mod restart_rules;
mod table;
