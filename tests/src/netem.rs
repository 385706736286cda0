//! Network emulation between lab hosts: delay, reordering and duplication.
//!
//! Frames are diverted into this process, which forwards each after a random delay, and some of them twice. The kernel
//! has a module for this, but not on every machine.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};

use crate::{Lab, Stopwatch};

/// A frame of 1500 bytes with its header, and room for a tag.
const FRAME_BYTES_MAX: usize = 1522;
/// Name of the bridge port that all frames are diverted through.
const PORT: &str = "wire";

nix::ioctl_write_ptr_bad!(
    /// Attaches an open `/dev/net/tun` to an interface.
    set_link,
    libc::TUNSETIFF,
    libc::ifreq
);

/// Emulated network conditions.
#[derive(Debug, Clone, Copy)]
pub struct NetworkConditions {
    /// Minimum and maximum delay in milliseconds.
    pub delay_ms: (u64, u64),
    /// Percentage of frames that are duplicated.
    pub duplicate_percent: u64,
}

/// A running network emulator. Stopped on drop.
#[derive(Debug)]
pub struct NetworkEmulator {
    stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<FrameStats>>,
}

/// Frame counters, used to verify that the emulation had an effect.
#[derive(Debug, Clone, Copy, Default)]
struct FrameStats {
    frames: u64,
    reordered: u64,
    duplicated: u64,
}

/// A queued frame: delivery time, sequence number and content.
type Frame = (u64, u64, Vec<u8>);

impl Lab {
    /// Applies the given conditions to all frames between hosts.
    ///
    /// # Panics
    /// Panics if the network cannot be reconfigured.
    #[must_use]
    pub fn emulate_network(&self, conditions: NetworkConditions) -> NetworkEmulator {
        let namespaces = std::fs::read_dir("/run/netns").expect("there are namespaces").flatten();
        let prefix = format!("lab-{}-h", self.name());
        let numbers = namespaces.filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            name.strip_prefix(&prefix)?.parse::<u32>().ok()
        });
        let hosts = numbers.map(|number| {
            let address = self.exec(&format!("h{number}"), &["cat", "/sys/class/net/eth0/address"]);
            (format!("p{number}"), address.ok().trim().to_string())
        });
        let hosts: Vec<(String, String)> = hosts.collect();
        let switch = File::open(format!("/run/netns/lab-{}-sw", self.name())).expect("the lab has a switch");
        let stopped = Arc::new(AtomicBool::new(false));
        let (ready, started) = channel();
        let thread_stopped = Arc::clone(&stopped);
        let thread = std::thread::spawn(move || {
            setns(switch, CloneFlags::CLONE_NEWNET).expect("the switch can be entered");
            forward_frames(&hosts, conditions, &thread_stopped, &ready)
        });
        let wire = NetworkEmulator {
            stopped,
            thread: Some(thread),
        };
        started.recv().expect("the emulator starts");
        wire
    }
}

impl Drop for NetworkEmulator {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Release);
        let stats = self.thread.take().map(JoinHandle::join);
        if std::thread::panicking() {
            return;
        }
        let Some(Ok(stats)) = stats else {
            panic!("the network emulator panicked: see above");
        };
        println!("FIGURE wire: {stats:?}");
        assert!(
            stats.reordered > 0 && stats.duplicated > 0,
            "no frames were reordered or none duplicated: {stats:?}"
        );
    }
}

fn run(command: &str) {
    let words: Vec<&str> = command.split(' ').collect();
    let output = Command::new(words[0]).args(&words[1..]).output();
    let output = output.expect("the program is installed");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {error}");
}

/// Forwards frames in this thread's network namespace until stopped.
fn forward_frames(
    hosts: &[(String, String)],
    conditions: NetworkConditions,
    stopped: &AtomicBool,
    ready: &Sender<()>,
) -> FrameStats {
    let mut link = open_link();
    run(&format!("ip link set {PORT} master br0 up"));
    // Only diverted frames may leave through this port.
    run(&format!(
        "ip link set {PORT} type bridge_slave learning off flood off mcast_flood off bcast_flood off"
    ));
    run("nft add table netdev wire");
    for (port, address) in hosts {
        run(&format!("bridge fdb replace {address} dev {port} master static"));
        run(&format!(
            "nft add chain netdev wire {port} {{ type filter hook ingress device {port} priority 0; }}"
        ));
        run(&format!("nft add rule netdev wire {port} fwd to {PORT}"));
    }
    ready.send(()).expect("the receiver is waiting");
    let start = Stopwatch::start();
    let now_us = || start.elapsed().as_micros() as u64;
    let mut in_flight = BinaryHeap::<Reverse<Frame>>::new();
    let mut stats = FrameStats::default();
    let mut random = 1u64;
    let mut latest = 0;
    let mut buffer = [0; FRAME_BYTES_MAX];
    let mut draw = |below: u64| {
        // Knuth's MMIX generator.
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % below
    };
    let (min_delay, max_delay) = conditions.delay_ms;
    while !stopped.load(Ordering::Acquire) {
        let now = now_us();
        while in_flight.peek().is_some_and(|Reverse((at, ..))| *at <= now)
            && let Some(Reverse((_, number, frame))) = in_flight.pop()
        {
            stats.reordered += u64::from(number < latest);
            latest = latest.max(number);
            // Writes fail if the port was removed.
            let _ = link.write(&frame);
        }
        let next_ms = in_flight
            .peek()
            .map_or(10, |Reverse((at, ..))| at.saturating_sub(now) / 1000);
        let mut ends = [PollFd::new(link.as_fd(), PollFlags::POLLIN)];
        let _ = poll(&mut ends, PollTimeout::from(next_ms.min(10) as u8));
        loop {
            let length = match link.read(&mut buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => panic!("failed to read from the TAP device: {error}"),
            };
            let copies = 1 + u64::from(draw(100) < conditions.duplicate_percent);
            stats.frames += 1;
            stats.duplicated += copies - 1;
            for _ in 0..copies {
                let at = now_us() + min_delay * 1000 + draw((max_delay - min_delay) * 1000 + 1);
                in_flight.push(Reverse((at, stats.frames, buffer[..length].to_vec())));
            }
        }
    }
    run("nft delete table netdev wire");
    stats
}

/// Opens a TAP device, which is deleted when the file is closed.
fn open_link() -> File {
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
    let link = options.open("/dev/net/tun").expect("the tun module is available");
    let mut name = [0; libc::IFNAMSIZ];
    for (to, from) in name.iter_mut().zip(PORT.bytes()) {
        *to = from as libc::c_char;
    }
    let request = libc::ifreq {
        ifr_name: name,
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_flags: (libc::IFF_TAP | libc::IFF_NO_PI) as libc::c_short,
        },
    };
    #[expect(
        unsafe_code,
        reason = "nix has no wrapper for this ioctl; the request outlives the call"
    )]
    unsafe { set_link(link.as_raw_fd(), &raw const request) }.expect("create TAP device");
    link
}
