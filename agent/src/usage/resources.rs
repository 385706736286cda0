//! The values that the histories have of a replica's resources, in the order of `UsageSums`.

/// Their number.
pub(super) const RESOURCE_VALUES: usize = 6;

/// The first of them are levels, whose mean describes a longer interval. The others are counts, which add up.
pub(super) const LEVELS: usize = 5;

/// One sample of a replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sample {
    /// Thousandths of a core.
    pub(super) cpu_millis: u64,
    pub(super) memory_bytes: u64,
    /// Whether it has a container.
    pub(super) is_running: bool,
    /// Milliseconds per second.
    pub(super) throttled_millis: u64,
    pub(super) volume_bytes: u64,
    /// Since the previous sample.
    pub(super) restarts: u32,
}

impl Sample {
    pub(super) fn values(&self) -> [u64; RESOURCE_VALUES] {
        [
            self.cpu_millis,
            self.memory_bytes >> 10,
            self.is_running.into(),
            self.throttled_millis,
            self.volume_bytes >> 10,
            self.restarts.into(),
        ]
    }
}
