//! `gantry oci`: passes all remaining arguments to the OCI runtime CLI, which parses them itself.

use std::ffi::OsString;
use std::path::Path;

use clap::Args;
use gantry_cli_library::{Failure, Outcome};

/// When invoked under this name, the binary acts as the OCI runtime, because engines configure a runtime as a path
/// without arguments.
const RUNTIME_NAME: &str = "gantry-oci";

#[derive(Debug, Args)]
#[command(disable_help_flag = true, disable_version_flag = true)]
pub struct OciArgs {
    /// See `gantry oci --help`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENTS")]
    arguments: Vec<OsString>,
}

impl OciArgs {
    /// Runs the OCI runtime. Only used when global options precede `oci`.
    pub fn run(self) -> Outcome {
        match gantry_runc_cli::main(self.arguments) {
            0 => Ok(()),
            code => Err(Failure::Exit(code)),
        }
    }
}

/// Runs the OCI runtime if the command line invokes it. Must be called before argument parsing, because its options
/// differ from Gantry's.
pub fn run_if_invoked(mut args: impl Iterator<Item = OsString>) -> Option<u8> {
    let program = args.next()?;
    let is_runtime_name = Path::new(&program).file_name().is_some_and(|name| name == RUNTIME_NAME);
    let is_invoked = is_runtime_name || args.next().is_some_and(|command| command == "oci");
    is_invoked.then(|| gantry_runc_cli::main(args))
}
