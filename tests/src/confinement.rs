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

    /// Waits until `gantry worker KIND` runs in the work cgroup of `owner`, such as `ns-shop`, and returns its process ID.
    #[must_use]
    pub fn until_helper(&self, host: &str, kind: &str, owner: &str) -> String {
        let script = r#"for pid in $(pgrep -u 65530 -fx "gantry worker $1"); do
            grep -q "/work/$2/helpers$" /proc/$pid/cgroup && grep -q '^Seccomp:.2' /proc/$pid/status && echo $pid && exit; done; exit 1"#;
        crate::until(&format!("a helper for {kind} runs in the cgroup of {owner}"), || {
            let found = self.exec(host, &["sh", "-c", script, "sh", kind, owner]);
            (found.code == 0).then(|| found.out.trim().to_string()).ok_or(found.err)
        })
    }

    /// Asserts that a process is the user of helpers with only these capabilities, and that its root has none of the agent's files.
    pub fn assert_is_helper(&self, host: &str, pid: &str, capabilities: u64) {
        let found = self.exec(host, &["sh", "-ec", PRIVILEGES, "sh", pid]).ok();
        // The last ID is the one with which it creates files.
        let ids = "\t65530\t65530\t65530\t0";
        let expected =
            format!("CapPrm:\t{capabilities:016x}\nGid:{ids}\nGroups:\nNoNewPrivs:\t1\nSeccomp:\t2\nUid:{ids}\n");
        assert!(found.ends_with(&expected), "{found}");
        let script = "cd /proc/$1/root; test ! -e var/lib/gantry; test ! -e etc/passwd";
        let _ = self.exec(host, &["sh", "-ec", script, "sh", pid]).ok();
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
