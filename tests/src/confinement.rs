//! Reads from `/proc` how a helper process of the agent is confined.

use crate::Lab;

/// Prints the distinct values of all threads of process `$1`.
const PRIVILEGES: &str = "cat /proc/$1/task/*/status | grep -E '^(Uid|Gid|Groups|CapPrm|CapBnd|NoNewPrivs|Seccomp):' | sed 's/[[:space:]]*$//' | sort -u";

/// Prints the memory limit of process `$1` in bytes, with cgroup v1 or v2, and the machine's memory in KiB.
const MEMORY: &str = r#"group=$(sed -n 's/^[0-9]*:memory://p' /proc/$1/cgroup)
    if [ "$group" ]; then cat /sys/fs/cgroup/memory$group/memory.limit_in_bytes
    else cat /sys/fs/cgroup$(sed -n 's/^0:://p' /proc/$1/cgroup)/memory.max; fi
    sed -n 's/^MemTotal: *\([0-9]*\).*/\1/p' /proc/meminfo"#;

impl Lab {
    /// Asserts that every thread of a process has this user and group, only this set of capabilities, `no_new_privs` and a seccomp filter.
    pub fn assert_confined(&self, host: &str, pid: &str, user: u32, capabilities: u64) {
        let found = self.exec(host, &["sh", "-ec", PRIVILEGES, "sh", pid]).ok();
        let ids = format!("\t{user}").repeat(4);
        let expected = format!(
            "CapBnd:\t{capabilities:016x}\nCapPrm:\t{capabilities:016x}\nGid:{ids}\nGroups:\nNoNewPrivs:\t1\nSeccomp:\t2\nUid:{ids}\n"
        );
        assert_eq!(found, expected);
    }

    /// Waits until the cgroup of a process limits it to a quarter of the machine's memory, or to 512 MiB if that is more.
    pub fn until_memory_is_limited(&self, host: &str, pid: &str) {
        crate::until("the process has a memory limit", || {
            let found = self.exec(host, &["sh", "-ec", MEMORY, "sh", pid]).out;
            let numbers: Vec<u64> = found.lines().filter_map(|line| line.parse().ok()).collect();
            match numbers[..] {
                [limit, total_kib] if limit <= (total_kib * 1024 / 4).max(512 << 20) => Ok(()),
                _ => Err(found),
            }
        });
    }
}
