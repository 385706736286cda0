//! Selects what a history has recorded of some services. They may no longer exist, so only their names identify them.

/// The names of services. Without any, it selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceNames {
    /// The selected names.
    pub names: Vec<String>,
    /// The cron jobs whose runs are selected too. A run has the name of its cron job and a timestamp.
    pub cron_jobs: Vec<String>,
}

impl ServiceNames {
    /// Shorter numbers, as in `worker-2`, are part of the names that users choose.
    const TIMESTAMP_DIGITS_MIN: usize = 8;

    /// Returns whether a service is selected.
    #[must_use]
    pub fn includes(&self, service: &str) -> bool {
        let is_among = |names: &[String], wanted: &str| names.iter().any(|name| name == wanted);
        self.names.is_empty()
            || is_among(&self.names, service)
            || Self::cron_job_of(service).is_some_and(|cron_job| is_among(&self.cron_jobs, cron_job))
    }

    fn cron_job_of(run: &str) -> Option<&str> {
        let (cron_job, time) = run.rsplit_once('-')?;
        let is_time = time.len() >= Self::TIMESTAMP_DIGITS_MIN && time.bytes().all(|byte| byte.is_ascii_digit());
        is_time.then_some(cron_job)
    }
}
