//! Tests with real connections over the loopback interface and per-test certificates.

mod agent_runtime;
mod enrollment;
mod handshake;
mod rotation;
mod spare;
mod support;
