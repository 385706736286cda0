//! Health check options.

use clap::Args;
use gantry_model::spec::{ContainerSpec, HealthCheck, HealthTest};
use gantry_model::{ApiError, DurationMs};

use crate::values::invalid;

// Health check options.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Health")]
pub struct HealthOptions {
    /// Shell command to run to check health [default: the image's health check]
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// Time between running the check [default: 30s]
    #[arg(long, value_name = "DURATION")]
    health_interval: Option<String>,
    /// Maximum time to allow one check to run [default: 30s]
    #[arg(long, value_name = "DURATION")]
    health_timeout: Option<String>,
    /// Consecutive failures needed to report unhealthy [default: 3]
    #[arg(long, value_name = "COUNT")]
    health_retries: Option<u32>,
    /// Start period during which failed checks do not count [default: 0s]
    #[arg(long, value_name = "DURATION")]
    health_start_period: Option<String>,
    /// Time between running the check during the start period [default: 5s]
    #[arg(long, value_name = "DURATION")]
    health_start_interval: Option<String>,
    /// Disable any health check specified by the image
    #[arg(long, conflicts_with = "health_cmd")]
    no_healthcheck: bool,
}

impl HealthOptions {
    pub(super) fn apply(&self, container: &mut ContainerSpec) -> Result<(), ApiError> {
        let durations = [
            ("--health-interval", &self.health_interval),
            ("--health-timeout", &self.health_timeout),
            ("--health-start-period", &self.health_start_period),
            ("--health-start-interval", &self.health_start_interval),
        ];
        let mut read = [None; 4];
        for (slot, (option, text)) in read.iter_mut().zip(durations) {
            *slot = text.as_deref().map(|text| duration(option, text)).transpose()?;
        }
        if self.no_healthcheck {
            container.healthcheck = Some(Box::new(HealthCheck::with_defaults(HealthTest::Disabled)));
            return Ok(());
        }
        let mut check = match &self.health_cmd {
            Some(line) => HealthCheck::with_defaults(HealthTest::Shell(line.clone())),
            None if read.iter().all(Option::is_none) && self.health_retries.is_none() => return Ok(()),
            None => HealthCheck::inherit_from_image(),
        };
        let [interval, timeout, start_period, start_interval] = read;
        let take = |target: &mut DurationMs, value: Option<DurationMs>| *target = value.unwrap_or(*target);
        take(&mut check.interval, interval);
        take(&mut check.timeout, timeout);
        take(&mut check.start_period, start_period);
        take(&mut check.start_interval, start_interval);
        check.retries = self.health_retries.unwrap_or(check.retries);
        container.healthcheck = Some(Box::new(check));
        Ok(())
    }
}

fn duration(option: &str, text: &str) -> Result<DurationMs, ApiError> {
    text.parse().map_err(|_| {
        invalid(
            option,
            text,
            "invalid duration",
            "use a number with a unit, such as 30s or 1m30s",
        )
    })
}
