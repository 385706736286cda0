//! Finds or creates the release key with `minisign`, which alone reads the secret key and its password.

use std::path::PathBuf;
use std::process::Command;

/// The key pair of a release.
pub struct SigningKey {
    /// The file that signs.
    pub secret: PathBuf,
    /// The file that members pin.
    public: PathBuf,
}

impl SigningKey {
    /// Opens the pair `NAME.key` and `NAME.pub`. Only the default one is created if it is missing.
    pub fn open(secret: Option<PathBuf>) -> Result<Self, String> {
        minisign(Command::new("minisign").arg("-v"))?;
        let is_default = secret.is_none();
        let default = || std::env::home_dir().map(|home| home.join(".minisign/gantry.key"));
        let secret = secret
            .or_else(default)
            .ok_or("there is no home directory; pass --key")?;
        let key = Self {
            public: secret.with_extension("pub"),
            secret,
        };
        if is_default && !key.secret.exists() && !key.public.exists() {
            key.generate()?;
        }
        for file in [&key.secret, &key.public] {
            if !file.exists() {
                return Err(format!("the key file {} does not exist", file.display()));
            }
        }
        Ok(key)
    }

    fn generate(&self) -> Result<(), String> {
        if let Some(directory) = self.secret.parent() {
            let created = std::fs::create_dir_all(directory);
            created.map_err(|error| format!("failed to create {}: {error}", directory.display()))?;
        }
        let mut command = Command::new("minisign");
        command.args(["-G", "-W", "-s"]).arg(&self.secret);
        minisign(command.arg("-p").arg(&self.public))?;
        eprintln!(
            "xtask: created the release key {0}, without a password. Back it up: machines that install this package accept \
             only upgrades that it signs. `minisign -C -s {0}` sets a password.",
            self.secret.display()
        );
        Ok(())
    }
}

/// Runs minisign on the terminal, where it may ask for a password. Standard output is reserved for the paths of the packages.
fn minisign(command: &mut Command) -> Result<(), String> {
    match command.stdout(std::io::stderr()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("minisign failed: {status}")),
        Err(error) => Err(format!(
            "failed to run minisign: {error}; install it with `deploy/setup package`"
        )),
    }
}
