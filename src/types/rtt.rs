//! Estimates the round trip time (RTT) to a peer from samples (RFC 6298, section 2).

/// The average round trip time and its variation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RttEstimate {
    /// The moving average of the samples, in microseconds.
    pub smoothed_us: u64,
    /// The moving average of their distance from `smoothed_us`, in microseconds.
    pub variation_us: u64,
}

impl RttEstimate {
    /// Returns the estimate after a sample. `previous` is `None` for the first one.
    pub fn after(previous: Option<RttEstimate>, sample_us: u64) -> RttEstimate {
        match previous {
            None => RttEstimate { smoothed_us: sample_us, variation_us: sample_us / 2 },
            Some(RttEstimate { smoothed_us, variation_us }) => RttEstimate {
                smoothed_us: (smoothed_us * 7 + sample_us) / 8,
                variation_us: (variation_us * 3 + smoothed_us.abs_diff(sample_us)) / 4,
            },
        }
    }

    /// Returns how long to wait for a reply before a message counts as lost, in microseconds.
    pub fn reply_timeout_us(self) -> u64 {
        2 * self.smoothed_us + 4 * self.variation_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variation_is_measured_against_the_previous_average() {
        let first = RttEstimate::after(None, 800);
        assert_eq!(first, RttEstimate { smoothed_us: 800, variation_us: 400 });
        let second = RttEstimate::after(Some(first), 1_600);
        assert_eq!(second, RttEstimate { smoothed_us: 900, variation_us: 500 });
    }
}
