//! `gantry completion`: registers the shell completion.

use clap::{Args, ValueEnum};
use clap_complete::env::{Bash, EnvCompleter, Fish, Zsh};
use gantry_cli_library::{Outcome, output};

// Arguments of `gantry completion`.
#[derive(Debug, Args)]
pub struct CompletionArgs {
    /// Shell to generate the script for (load it in your startup file, such as `source <(gantry completion bash)`)
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Prints the script that registers completions with the shell.
pub fn registration(args: &CompletionArgs) -> Outcome {
    let shell: &dyn EnvCompleter = match args.shell {
        Shell::Bash => &Bash,
        Shell::Zsh => &Zsh,
        Shell::Fish => &Fish,
    };
    let mut script = Vec::new();
    shell.write_registration("COMPLETE", "gantry", "gantry", "gantry", &mut script)?;
    output::emit_bytes(&script)?;
    Ok(())
}
