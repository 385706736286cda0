//! Identifies the process that holds a lock, so that its machine notices when it has ended.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use nix::time::ClockId;
use nix::unistd::{SysconfVar, sysconf};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::id::Id;

/// A process, as recorded in a lock file. Whatever could not be determined is `None`, and proves nothing.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Process {
    pub hostname: String,
    pub pid: i64,
    /// A hash of `/etc/machine-id`, which machine-id(5) declares confidential.
    #[serde(rename = "gantry_machine")]
    pub machine: Option<String>,
    #[serde(rename = "gantry_boot")]
    pub boot: Option<String>,
    /// The inode number of its PID namespace.
    #[serde(rename = "gantry_pid_namespace")]
    pub pid_namespace: Option<u64>,
}

impl Process {
    pub fn current() -> Self {
        let machine_id = fs::read_to_string("/etc/machine-id").unwrap_or_default();
        // Images have an empty file, or the word `uninitialized`.
        let is_set = machine_id.trim().len() == 32;
        Self {
            hostname: rustix::system::uname().nodename().to_string_lossy().into(),
            pid: std::process::id().into(),
            machine: is_set.then(|| Id::of(format!("gantry lock {}", machine_id.trim()).as_bytes()).to_string()),
            boot: gantry_sys::boot_id(),
            pid_namespace: fs::metadata("/proc/self/ns/pid").ok().map(|file| file.ino()),
        }
    }

    /// Returns whether `current`, which describes the caller, can be sure that this process no longer runs. `silence` is the time since
    /// this process last wrote its lock.
    ///
    /// Machines that were cloned from one image may share their host name and their machine ID. A running clone differs from an earlier
    /// boot in that it keeps writing its lock.
    pub fn has_ended(&self, current: &Self, silence: Duration) -> bool {
        let (Some(boot), Some(current_boot)) = (&self.boot, &current.boot) else {
            return false;
        };
        if self.hostname != current.hostname {
            return false;
        }
        if boot != current_boot {
            let is_same_machine = self.machine.is_some() && self.machine == current.machine;
            return is_same_machine && age_of_init().is_some_and(|age| age < silence);
        }
        self.pid_namespace.is_some() && self.pid_namespace == current.pid_namespace && is_unused(self.pid)
    }
}

/// Returns for how long process 1 has run: the uptime of the machine, or of the container.
fn age_of_init() -> Option<Duration> {
    let stat = fs::read_to_string("/proc/1/stat").ok()?;
    // The start time is field 22 of proc_pid_stat(5). The name, which is field 2, may contain spaces.
    let ticks: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    let ticks_per_second = u32::try_from(sysconf(SysconfVar::CLK_TCK).ok()??).ok()?;
    let started = Duration::from_secs(ticks).checked_div(ticks_per_second)?;
    Duration::from(ClockId::CLOCK_BOOTTIME.now().ok()?).checked_sub(started)
}

fn is_unused(pid: i64) -> bool {
    let positive = i32::try_from(pid).ok().filter(|pid| *pid > 0);
    let pid = positive.and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns a process of this machine that has exited.
    pub fn exited() -> Process {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        Process {
            pid: child.id().into(),
            ..Process::current()
        }
    }

    #[test]
    fn a_process_has_ended_only_if_its_own_machine_can_tell() {
        type Change = fn(&mut Process);
        let machine = Some("one".to_string());
        let current = Process {
            machine: machine.clone(),
            ..Process::current()
        };
        let exited = Process { machine, ..exited() };
        let rebooted = Process {
            boot: Some("earlier".into()),
            ..current.clone()
        };
        let since_before_boot = age_of_init().unwrap() + Duration::from_hours(1);
        assert!(exited.has_ended(&current, Duration::ZERO));
        assert!(rebooted.has_ended(&current, since_before_boot));
        assert!(!rebooted.has_ended(&current, Duration::from_millis(1)), "it is a clone");
        assert!(!current.has_ended(&current, since_before_boot));

        let doubts: [(&Process, Change); 8] = [
            (&exited, |process| process.pid_namespace = Some(1)),
            (&exited, |process| process.pid_namespace = None),
            (&exited, |process| process.pid = -process.pid),
            (&exited, |process| process.hostname.push('2')),
            (&rebooted, |process| process.hostname.push('2')),
            (&rebooted, |process| process.machine = Some("two".into())),
            (&rebooted, |process| process.machine = None),
            (&rebooted, |process| process.boot = None),
        ];
        for (number, (ended, change)) in doubts.into_iter().enumerate() {
            let mut process = ended.clone();
            change(&mut process);
            assert!(!process.has_ended(&current, since_before_boot), "case {number}");
        }
    }
}
