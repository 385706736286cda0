//! The counters of network interfaces, from proc_net_dev(5).

use std::fs;

/// What an interface has transferred in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Traffic {
    pub(crate) bytes: u64,
    pub(crate) packets: u64,
    pub(crate) errors: u64,
    pub(crate) dropped: u64,
}

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Interface {
    pub(crate) name: String,
    pub(crate) received: Traffic,
    pub(crate) sent: Traffic,
}

/// Returns the interfaces in the network namespace of a process, except loopback; none if the process has exited.
pub(crate) fn of_process(pid: u32) -> Vec<Interface> {
    parse(&fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap_or_default())
}

fn parse(devices: &str) -> Vec<Interface> {
    let interfaces = devices.lines().filter_map(|line| {
        let (name, counters) = line.split_once(':')?;
        let counters = counters.split_whitespace().filter_map(|field| field.parse().ok());
        let counters: Vec<u64> = counters.collect();
        let traffic = |first: usize| {
            let &[bytes, packets, errors, dropped] = counters.get(first..)?.first_chunk::<4>()?;
            Some(Traffic {
                bytes,
                packets,
                errors,
                dropped,
            })
        };
        Some(Interface {
            name: name.trim().to_string(),
            received: traffic(0)?,
            sent: traffic(8)?,
        })
    });
    interfaces.filter(|interface| interface.name != "lo").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_left_out() {
        let text = "Inter-|   Receive\n face |bytes packets\n    lo: 9 1 0 0 0 0 0 0 9 1 0 0 0 0 0 0\n  eth0: 100 2 0 0 0 0 0 0 7 1 0 0 0 0 0 0\n";
        let interfaces = parse(text);
        assert_eq!(interfaces.len(), 1);
        assert_eq!((interfaces[0].received.bytes, interfaces[0].sent.bytes), (100, 7));
    }
}
