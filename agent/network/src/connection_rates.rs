//! Estimates how many connections per second a container opens, from its conntrack table.
//!
//! Load balancing already tracks every connection in a container's namespace, and an entry stays
//! for some time after its connection has closed. The rate is that of the connections that have
//! recently ended, so nothing is counted on the data path and no state is kept.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;

use crate::host::netns::{own_namespace_of, run_in};
use crate::host::nft::{EndedFlow, ended_flows};

/// The shortest and the longest period, in seconds, over which a rate is averaged.
const WINDOW_MIN: u32 = 5;
const WINDOW_MAX: u32 = 30;
/// The number of connections that give a steady rate. A destination's window is just long enough
/// to hold them, so that a high rate follows changes quickly and a low one does not flicker.
const STEADY: usize = 40;

/// Returns the outbound TCP connections and UDP flows per second of the network namespace of `pid`,
/// by destination before load balancing. Empty for host networking. Blocks the thread.
pub fn of_process(pid: i32) -> io::Result<Vec<(SocketAddr, f64)>> {
    let Some(netns) = own_namespace_of(pid)? else {
        return Ok(Vec::new());
    };
    run_in(Some(netns.as_fd()), || ended_flows(WINDOW_MAX)).map(rates)
}

fn rates(mut flows: Vec<EndedFlow>) -> Vec<(SocketAddr, f64)> {
    flows.sort_unstable_by_key(|flow| (flow.destination, flow.age));
    let by_destination = flows.chunk_by(|one, other| one.destination == other.destination);
    let rates = by_destination.map(|flows| (flows[0].destination, rate(flows)));
    rates.collect()
}

/// Returns the rate of `flows`, which are sorted by age.
fn rate(flows: &[EndedFlow]) -> f64 {
    let window = flows.get(STEADY).map_or(WINDOW_MAX, |flow| flow.age + 1);
    let window = window.clamp(WINDOW_MIN, WINDOW_MAX);
    let recent = flows.iter().take_while(|flow| flow.age < window);
    // Entries that expire sooner, such as those of reset connections, cover less of the window.
    let shares = recent.map(|flow| 1.0 / f64::from(flow.timeout.clamp(1, window)));
    shares.sum()
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Returns `each` connections to `port` for every second in `ages`.
    fn flows(port: u16, each: usize, ages: Range<u32>, timeout: u32) -> Vec<EndedFlow> {
        let destination = SocketAddr::from(([10, 0, 0, 1], port));
        let flow = |age| EndedFlow {
            destination,
            age,
            timeout,
        };
        ages.flat_map(|age| vec![flow(age); each]).collect()
    }

    /// Returns each destination's connections per minute.
    fn per_minute(flows: &[Vec<EndedFlow>]) -> Vec<f64> {
        let rates = rates(flows.concat()).into_iter();
        rates.map(|(_, rate)| (rate * 60.0).round()).collect()
    }

    #[test]
    fn a_high_rate_is_right_after_five_seconds_and_a_single_call_is_visible() {
        let all = [
            flows(82, 1, 29..30, 120),
            flows(80, 10, 0..5, 120),
            flows(81, 10, 0..30, 120),
        ];
        assert_eq!(per_minute(&all), [600.0, 600.0, 2.0]);
    }

    #[test]
    fn entries_with_a_short_timeout_give_the_same_rate() {
        let all = [flows(80, 1, 0..10, 10), flows(81, 1, 0..30, 120)];
        assert_eq!(per_minute(&all), [60.0, 60.0]);
    }

    #[test]
    fn the_rate_falls_when_the_calls_stop() {
        assert_eq!(per_minute(&[flows(80, 10, 15..30, 120)]), [150.0]);
        assert_eq!(per_minute(&[]), [0.0; 0]);
    }
}
