//! An OCI runtime (specification 1.2) with runc's command line, built on Gantry's runtime. It can be driven by
//! validation suites written for runc, and by engines that call an OCI runtime (containerd and Docker, Podman, CRI-O).
//!
//! `config.json` is parsed ([`spec`]) and mapped to the same launch plan that the agent uses ([`plan`]). A shim creates
//! the container and then leaves it to the caller, as engines expect. Each command is a separate process: persistent
//! state is stored in one directory per container ([`store`]), and the run state is read from the kernel. Deviations
//! are listed in the crate's README.
//!
//! **Invariant:** every property of `config.json` is either honored or rejected by name; none is silently ignored.
//!
//! **Invariant:** a process is signalled only if it is certain to belong to the container.
//!
//! Out of scope: the steps of container creation (`shim`), and anything that needs a daemon.

mod args;
mod commands;
mod error;
mod foreground;
mod limits;
pub mod log;
mod names;
pub mod plan;
mod relay;
pub mod spec;
pub mod store;

use std::ffi::OsString;

use clap::Parser;

pub use error::OciError;

use crate::args::{Cli, Command};
use crate::log::Log;

/// The implemented version of the specification.
pub const OCI_VERSION: &str = "1.2.0";

/// Exit status of a failed command.
const EXIT_FAILED: u8 = 1;

/// Runs one command; `args` are the arguments after `gantry-oci`. Must be called from a single-threaded process.
/// Returns the exit status of the process that `run` or `exec` waited for, or 1 on failure.
pub fn main(args: impl IntoIterator<Item = OsString>) -> u8 {
    let program = std::iter::once(OsString::from("gantry-oci"));
    let cli = match Cli::try_parse_from(program.chain(args)) {
        Ok(cli) => cli,
        Err(error) => {
            let _ = error.print();
            return if error.use_stderr() { EXIT_FAILED } else { 0 };
        }
    };
    let log = Log {
        path: cli.log.clone(),
        format: cli.log_format,
    };
    run(cli).unwrap_or_else(|error| {
        log.error(&error);
        EXIT_FAILED
    })
}

fn run(cli: Cli) -> Result<u8, OciError> {
    if cli.version {
        println!("gantry-oci version {}\nspec: {OCI_VERSION}", env!("CARGO_PKG_VERSION"));
        return Ok(0);
    }
    if cli.systemd_cgroup {
        let text = "--systemd-cgroup is not supported: configure the engine's cgroup driver as cgroupfs \
                    (dockerd --exec-opt native.cgroupdriver=cgroupfs, podman --cgroup-manager=cgroupfs)";
        return Err(OciError::Usage(text.to_string()));
    }
    if cli.rootless.as_deref() == Some("true") {
        return Err(OciError::Usage(
            "--rootless is not supported: containers are created as root".to_string(),
        ));
    }
    let command = cli
        .command
        .ok_or_else(|| OciError::Usage("no command given; see --help".to_string()))?;
    commands::run(&cli.root, command)
}

impl Command {
    /// Returns whether the command needs neither a container nor cgroups.
    const fn is_offline(&self) -> bool {
        matches!(
            self,
            Self::Spec(_) | Self::Features | Self::Checkpoint(_) | Self::Restore(_)
        )
    }
}
