//! Log driver and retention options.

use clap::Args;
use gantry_model::ApiError;
use gantry_model::spec::{ContainerSpec, LogLimits};

use crate::values::invalid;

// Logging options.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Logging")]
pub struct LogOptions {
    /// Logging driver: local, json-file, journald or syslog (all store logs in files on the node)
    #[arg(long, value_name = "DRIVER", default_value = "local")]
    log_driver: String,
    /// Log driver options: max-size=BYTES per file [default: 10m], max-file=COUNT [default: 3], or those of journald or syslog
    #[arg(long, value_name = "KEY=VALUE")]
    log_opt: Vec<String>,
}

impl LogOptions {
    pub(super) fn apply(&self, container: &mut ContainerSpec) -> Result<(), ApiError> {
        if let Some(mut log) = LogLimits::of_driver(&self.log_driver) {
            for text in &self.log_opt {
                let (key, value) = text.split_once('=').unwrap_or((text, ""));
                let outcome = log.set_driver_option(key, value);
                outcome.map_err(|reason| invalid("--log-opt", text, reason, "correct or remove the option"))?;
            }
            container.log = log.into();
            return Ok(());
        }
        if !matches!(self.log_driver.as_str(), "local" | "json-file") {
            let reason = "unsupported log driver: logs are stored on the node and read with `gantry logs`";
            let hint = "use local, json-file, journald or syslog";
            return Err(invalid("--log-driver", &self.log_driver, reason, hint));
        }
        for text in &self.log_opt {
            set(&mut container.log, text)?;
        }
        Ok(())
    }
}

fn set(limits: &mut LogLimits, text: &str) -> Result<(), ApiError> {
    let to_error = |reason: String| invalid("--log-opt", text, reason, "use max-size=10m or max-file=3");
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    match key {
        "max-size" => {
            let size = value.parse().map_err(|error| to_error(format!("{error}")))?;
            limits.size_max = Some(size);
        }
        "max-file" => {
            let count = value.parse().ok().filter(|count| *count > 0);
            limits.files_max = Some(count.ok_or_else(|| to_error(format!("invalid file count '{value}'")))?);
        }
        // These affect Docker's file format. Here only `gantry logs` reads the files.
        "compress" | "mode" | "max-buffer-size" => {}
        // These add per-line metadata that is already available from the container.
        "tag" | "labels" | "labels-regex" | "env" | "env-regex" => {}
        _ => return Err(to_error("unknown option for file-based log drivers".to_string())),
    }
    Ok(())
}
