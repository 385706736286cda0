//! The CPU architectures of packages, and Debian's tools to build and run programs for another one.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A supported CPU architecture.
#[derive(Debug, Clone, Copy)]
pub struct Architecture {
    /// The name in Debian packages and image platforms.
    pub debian_name: &'static str,
    /// The name in compiler targets and in QEMU.
    pub gnu_name: &'static str,
}

const SUPPORTED: [Architecture; 2] = [
    Architecture {
        debian_name: "amd64",
        gnu_name: "x86_64",
    },
    Architecture {
        debian_name: "arm64",
        gnu_name: "aarch64",
    },
];

impl Architecture {
    /// Returns the architecture of this machine, or an error if it is not supported.
    pub fn native() -> Result<Self, String> {
        Self::parse(std::env::consts::ARCH)
    }

    /// Returns the architecture that has this name in either convention, or an error if it is not supported.
    pub fn parse(name: &str) -> Result<Self, String> {
        SUPPORTED
            .into_iter()
            .find(|architecture| [architecture.debian_name, architecture.gnu_name].contains(&name))
            .ok_or_else(|| format!("unsupported architecture '{name}': expected amd64 or arm64"))
    }

    /// Returns whether this machine has this architecture.
    pub fn is_native(self) -> bool {
        self.gnu_name == std::env::consts::ARCH
    }

    /// Fails if the cross compiler or the emulator is missing, so that this is not found only after the build.
    pub fn check_tools(self) -> Result<(), String> {
        if self.is_native() {
            return Ok(());
        }
        for program in [self.compiler(), self.emulator()] {
            if let Err(error) = Command::new(&program).arg("--version").output() {
                let packages = format!("g++-{}-linux-gnu and qemu-user", self.gnu_name.replace('_', "-"));
                return Err(format!(
                    "failed to run {program}: {error}; install the packages {packages}"
                ));
            }
        }
        Ok(())
    }

    /// Makes a Cargo command build for this architecture. Returns the directory below `target_dir` that has the profiles' outputs.
    pub fn select_target(self, cargo: &mut Command, target_dir: &Path) -> PathBuf {
        if self.is_native() {
            return target_dir.to_path_buf();
        }
        let target = format!("{}-unknown-linux-gnu", self.gnu_name);
        // Unlike `--config`, a variable also reaches the nested build of the shim.
        let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase().replace('-', "_"));
        cargo.args(["--target", &target]).env(linker, self.compiler());
        target_dir.join(target)
    }

    fn compiler(self) -> String {
        format!("{}-linux-gnu-gcc", self.gnu_name)
    }

    fn emulator(self) -> String {
        format!("qemu-{}", self.gnu_name)
    }
}
