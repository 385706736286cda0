//! The process that owns the anchor table of a node of the lab.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use super::Node;

/// The directory of a node's anchor. Its process is stopped on drop, also if the test fails.
pub struct AnchorOwner(PathBuf);

impl AnchorOwner {
    pub fn start(node: &mut Node) -> Self {
        let owner = Self::configure(node);
        node.apply();
        owner
    }

    /// Gives the node an anchor directory without applying a plan.
    pub fn configure(node: &mut Node) -> Self {
        let directory = node.config.run_dir.with_file_name("anchor");
        node.config.anchor_dir = Some(directory.clone());
        node.restart();
        Self(directory)
    }

    pub fn stop(&self) {
        let mut options = OpenOptions::new();
        options.write(true).custom_flags(nix::libc::O_NONBLOCK);
        let _ = options
            .open(self.0.join("commands"))
            .and_then(|mut commands| commands.write_all(b"quit\n"));
    }
}

impl Drop for AnchorOwner {
    fn drop(&mut self) {
        self.stop();
    }
}
