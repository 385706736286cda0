//! Counts parsed selectors against their caller, because a watch keeps them for as long as it is open.

use gantry_model::ApiError;
use gantry_rpc::limiter::{Reservation, Share};

/// Memory for each byte of text: a requirement of three bytes has two strings and a node of a set.
const PARSED_FACTOR: usize = 128;
/// The text that the fixed charge of a request covers.
const FREE_BYTES: usize = 128;

/// Reserves the memory of selectors with this much text. Call it before they are parsed.
pub fn reserve_selectors(share: &Share, text_bytes: usize) -> Result<Reservation, ApiError> {
    match text_bytes.saturating_sub(FREE_BYTES) {
        0 => Ok(share.empty_reservation()),
        bytes => share.reserve(bytes * PARSED_FACTOR),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_selectors_count_against_the_caller() {
        for (text_bytes, expected) in [(128, 0), (1128, 128_000)] {
            let reservation = reserve_selectors(&Share::default(), text_bytes).unwrap();
            let text = format!("{reservation:?}");
            assert!(text.contains(&format!("bytes: {expected} ")), "{text}");
        }
    }
}
