//! Log driver and retention options.

use clap::Args;
use gantry_docker::options::log_limits;
use gantry_model::ApiError;
use gantry_model::spec::ContainerSpec;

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
        container.log = log_limits(&self.log_driver, &self.log_opt)?.into();
        Ok(())
    }
}
