//! How far the fetch of an image is, and how often that is reported.

use gantry_model::{ByteSize, DurationMs};

/// A shorter fetch is not reported.
const REPORT_DELAY_MIN: DurationMs = DurationMs::secs(2);
const REPORT_DELAY_MAX: DurationMs = DurationMs::secs(30);

/// The progress of a fetch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ImageProgress {
    /// What has arrived or was reused. Once it equals `total`, the image is being unpacked.
    pub done: ByteSize,
    /// The size of the image.
    pub total: ByteSize,
    /// What the node already had.
    pub reused: ByteSize,
    /// The rate of the transfer; zero if it is unknown.
    pub bytes_per_second: u64,
}

impl ImageProgress {
    /// Returns the time until the next report about a fetch that has lasted for `elapsed`. It grows, because each is a Raft write.
    pub(crate) fn report_delay(elapsed: DurationMs) -> DurationMs {
        DurationMs(elapsed.0 / 4).clamp(REPORT_DELAY_MIN, REPORT_DELAY_MAX)
    }

    /// Describes a fetch that is under way.
    pub(crate) fn describe(self, image: &str) -> String {
        let Self {
            done,
            total,
            reused,
            bytes_per_second,
        } = self;
        if total.0 == 0 {
            return format!("fetching image {image}");
        }
        if done >= total {
            return format!("unpacking image {image}: {total}, {reused} reused");
        }
        let amounts = format!("fetching image {image}: {done} of {total}, {reused} reused");
        if bytes_per_second == 0 {
            return amounts;
        }
        let left = DurationMs((total.0 - done.0).div_ceil(bytes_per_second).saturating_mul(1000));
        format!("{amounts}, {}/s, {left} left", ByteSize(bytes_per_second))
    }

    /// Describes a fetch that has finished.
    pub(crate) fn summarize(self, image: &str) -> String {
        let rate = ByteSize(self.bytes_per_second);
        format!(
            "fetched image {image}: {}, {} reused, {rate}/s",
            self.total, self.reused
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_is_shown_only_while_bytes_arrive() {
        for (done, rate, expected) in [
            (
                40,
                2,
                "fetching image web: 40 MiB of 200 MiB, 30 MiB reused, 2 MiB/s, 1m20s left",
            ),
            (40, 0, "fetching image web: 40 MiB of 200 MiB, 30 MiB reused"),
            (200, 2, "unpacking image web: 200 MiB, 30 MiB reused"),
        ] {
            let progress = ImageProgress {
                done: ByteSize::mib(done),
                total: ByteSize::mib(200),
                reused: ByteSize::mib(30),
                bytes_per_second: ByteSize::mib(rate).0,
            };
            assert_eq!(progress.describe("web"), expected);
        }
    }
}
