//! Signs binaries for `gantry cluster upgrade`, with the real `minisign`.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::lab::CommandOutput;

/// A key pair without a password.
#[derive(Debug)]
pub struct ReleaseKey {
    /// The file `NAME.key`.
    pub secret: PathBuf,
    /// The file `NAME.pub`, which members pin.
    pub public: PathBuf,
}

impl ReleaseKey {
    /// The release of the binary under test.
    pub const RELEASE: &'static str = env!("CARGO_PKG_VERSION");

    /// Creates a pair in a directory.
    #[must_use]
    pub fn generate(dir: &Path, name: &str) -> Self {
        let secret = dir.join(format!("{name}.key"));
        let public = secret.with_extension("pub");
        run(Command::new("minisign")
            .args(["-G", "-W", "-s"])
            .arg(&secret)
            .arg("-p")
            .arg(&public));
        Self { secret, public }
    }

    /// Writes `BINARY.minisig`.
    pub fn sign(&self, binary: &Path, release: &str) {
        let mut command = Command::new("minisign");
        command.args(["-S", "-t", &format!("gantry {release}"), "-s"]);
        run(command.arg(&self.secret).arg("-m").arg(binary));
    }
}

fn run(command: &mut Command) {
    let _ = CommandOutput::of(&command.output().expect("deploy/setup has installed minisign")).ok();
}
