//! Tests the store against real files, malicious archives and skopeo. Like the agent, the tests need root, because they
//! cover owners, device nodes and `trusted.*` attributes. They only use temporary directories.

mod attacks;
mod building;
mod collecting;
mod committing;
mod containerd;
mod costs;
mod crash;
mod deltas;
mod fixtures;
mod hostile;
mod inspecting;
mod killed;
mod peers;
mod possession;
mod registry;
mod removal;
mod round_trip;
mod sealing;
mod sharing;
mod streaming;
mod transfer;
mod unpacking;
mod verifying;
