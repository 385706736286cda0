//! The kernel counts the builds, imports and copies of a namespace, which run in confined helpers.

use std::io::Write;
use std::process::{Child, Stdio};

use gantry_tests::{Cluster, CommandOutput, until};

use super::{User, admin, start};

const NODE: &str = "h2";

/// CHOWN, DAC_OVERRIDE, FOWNER, FSETID, MKNOD and SETFCAP.
const FILE_CAPABILITIES: u64 = 0x8800_001b;
const CAP_SYS_ADMIN: u64 = 1 << 21;

const SMALL: &str = "
name: small
services:
  web:
    image: busybox:1
    command: [sh, -c, 'busybox ln -s /dev/shm /memory; exec sleep 1000']
    stop_grace_period: 0s
    mem_limit: 24m
    memswap_limit: 24m
    shm_size: 1g
    tmpfs: [/scratch, '/tiny:size=3m']
";

/// Prints the bytes in tmpfs that count against the cgroup of process `$1`, with cgroup v1 or v2.
const SHARED_MEMORY: &str = r#"group=$(sed -n 's/^[0-9]*:memory://p' /proc/$1/cgroup)
    if [ "$group" ]; then cd /sys/fs/cgroup/memory$group; else cd /sys/fs/cgroup$(sed -n 's/^0:://p' /proc/$1/cgroup); fi
    sed -n 's/^shmem //p' memory.stat"#;

/// Each component of the pattern multiplies the matches by 26.
const ENDLESS_MATCHES: &str = "FROM busybox:1 AS links
RUN mkdir /d && for name in a b c d e f g h i j k l m n o p q r s t u v w x y z; do busybox ln -s . /d/$name$(printf %0200d 0); done
FROM scratch
COPY --from=links /d/*/*/*/*/*/*/*/* /
";

fn start_with_agent_options(options: &[&str]) -> Cluster {
    let cluster = start(1);
    if !options.is_empty() {
        cluster.process("agent", NODE).kill();
        cluster.start_agent_with(NODE, options);
        until("the agent responds", || {
            let listed = cluster.gantry_on(NODE, &["container", "ls"]);
            (listed.code == 0).then_some(()).ok_or(listed.err)
        });
    }
    cluster
}

fn on_node(cluster: &Cluster, script: &str, argument: &str) -> CommandOutput {
    cluster.lab.exec(NODE, &["sh", "-ec", script, "sh", argument])
}

/// Starts a command that reads an archive from its standard input, and sends it only the start of one.
fn start_stalled(cluster: &Cluster, line: &str) -> Child {
    let mut command = cluster.command("h1", &Vec::from_iter(line.split(' ')));
    let command = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut child = command.spawn().expect("the CLI starts");
    let script = "head -c 8M /dev/zero >/srv/zeros; tar -C /srv -cf /srv/zeros.tar zeros";
    let _ = cluster.lab.exec("h1", &["sh", "-ec", script]).ok();
    let archive = std::fs::read(cluster.lab.srv("h1", "zeros.tar")).expect("the archive exists");
    let input = child.stdin.as_mut().expect("a pipe");
    input.write_all(&archive[..4 << 20]).expect("the CLI reads");
    child
}

/// Ends the input too early, which fails the command.
fn abort(mut stalled: Child) {
    drop(stalled.stdin.take());
    assert!(!stalled.wait().expect("the CLI exits").success());
}

/// Returns an archive that gives one directory 30 MB of extended attributes, which a tmpfs keeps in memory.
fn directory_with_attributes(name: &str) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_entry_type(tar::EntryType::Directory);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(0);
    let value = [b'a'; 60_000];
    for number in 0..500 {
        let key = format!("SCHILY.xattr.user.{number}");
        archive
            .append_pax_extensions([(key.as_str(), &value[..])])
            .expect("in memory");
        archive
            .append_data(&mut header, name, std::io::empty())
            .expect("in memory");
    }
    archive.into_inner().expect("in memory")
}

/// Returns whether the kernel is Linux 6.6 or later; see tmpfs(5).
fn has_user_attributes_in_tmpfs() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("the kernel has a release");
    let version: Vec<u32> = release.split('.').take(2).flat_map(str::parse).collect();
    version.as_slice() >= [6, 6].as_slice()
}

fn until_no_work_is_left(cluster: &Cluster) {
    until("the helpers and their cgroups are gone", || {
        let script =
            "pgrep -f '^gantry worker' || :; find /sys/fs/cgroup -path \"*/$1/work/*\" -type d 2>/dev/null || :";
        let left = on_node(cluster, script, &format!("gantry-{}-{NODE}", cluster.lab.name())).ok();
        left.is_empty().then_some(()).ok_or(left)
    });
}

#[test]
fn copies_and_imports_run_in_confined_helpers_and_memory_counts_against_the_container() {
    let cluster = &start_with_agent_options(&[]);
    let editor = User::add(cluster, "dana", "--role edit -n small");
    let manifest = cluster.manifest("small.yaml", SMALL);
    let _ = editor.run(&format!("apply --wait -f {manifest}")).ok();
    let replica = editor.json("ps -n small")[0].clone();
    let target = format!("small/{}", replica["id"].as_str().expect("an ID"));
    let copy = |mebibytes: u32, path: &str| {
        let script = format!("head -c {mebibytes}M /dev/zero >/srv/file");
        let _ = cluster.lab.exec("h1", &["sh", "-ec", &script]).ok();
        editor.run(&format!("cp /srv/file {target}:{path}"))
    };
    let pid = until("the container has its link", || {
        let found = on_node(cluster, "pgrep -nfx \"$1\"", "sleep 1000");
        (found.code == 0).then_some(found.out).ok_or(found.err)
    });

    for path in ["/dev/shm/large", "/memory/large"] {
        let error = copy(48, path).fails_with(1);
        assert!(error.contains("48 MiB of the container's memory"), "{error}");
    }
    for _ in 0..2 {
        let _ = copy(2, "/tiny/file").ok();
    }
    let error = copy(4, "/tiny/file").fails_with(1);
    assert!(error.contains("its tmpfs has room for 3 MiB"), "{error}");
    let size = on_node(cluster, "stat -c %s /proc/$1/root/tiny/file", pid.trim()).ok();
    assert_eq!(size, format!("{}\n", 2 << 20));
    let _ = copy(8, "/memory/small").ok();
    let charged = on_node(cluster, SHARED_MEMORY, pid.trim()).ok();
    assert!(charged.trim().parse::<u64>().expect("a number") >= 8 << 20, "{charged}");
    std::fs::write(
        cluster.lab.srv("h1", "attributes.tar"),
        directory_with_attributes("scratch"),
    )
    .expect("written");
    let mut command = cluster.command("h1", &["--context", &editor.context, "cp", "-", &format!("{target}:/")]);
    let archive = std::fs::File::open(cluster.lab.srv("h1", "attributes.tar")).expect("the archive exists");
    let copied = CommandOutput::of(&command.stdin(archive).output().expect("the CLI runs"));
    if has_user_attributes_in_tmpfs() {
        let error = copied.fails_with(1);
        assert!(error.contains("of the container's memory"), "{error}");
    } else {
        // The copy leaves out attributes that the file system does not support, so they take no memory.
        let _ = copied.ok();
    }
    let _ = copy(48, "/on-disk").ok();
    assert!(
        editor
            .run(&format!("container diff {target}"))
            .ok()
            .contains("A /on-disk\n")
    );
    let _ = on_node(cluster, "test -s /proc/$1/root/on-disk", pid.trim()).ok();

    let copying = start_stalled(cluster, &format!("--context {} cp - {target}:/", editor.context));
    let helper = cluster.lab.until_helper(NODE, "copy", "ns-small");
    cluster.lab.assert_is_helper(NODE, &helper, FILE_CAPABILITIES);
    assert_eq!(
        on_node(cluster, "cd /proc/$1/root; echo * */*", &helper).ok(),
        "proc proc/self\n"
    );
    abort(copying);
    let importing = start_stalled(cluster, "image import - gantry.local/small/zeros:1");
    let helper = cluster.lab.until_helper(NODE, "images", "ns-small");
    let capabilities = FILE_CAPABILITIES | CAP_SYS_ADMIN;
    cluster.lab.assert_is_helper(NODE, &helper, capabilities);
    abort(importing);
    until_no_work_is_left(cluster);
}

#[test]
fn a_build_beyond_the_limit_of_its_namespace_fails_alone() {
    let cluster = &start_with_agent_options(&["--work-memory-limit", "48m"]);
    let editor = User::add(cluster, "mallory", "--role edit -n greedy");
    let context = |dockerfile: &str| {
        let path = cluster.lab.write("h1", "context/Dockerfile", dockerfile);
        path.trim_end_matches("/Dockerfile").to_string()
    };
    let build = |dockerfile: &str| editor.run(&format!("build -t gantry.local/greedy/app {}", context(dockerfile)));
    let large_buffer = "FROM busybox:1\nRUN busybox dd if=/dev/zero of=/dev/null bs=128M count=1\n";

    for dockerfile in [large_buffer, ENDLESS_MATCHES] {
        let error = build(dockerfile).fails_with(1);
        assert!(error.contains("out of memory"), "{error}");
        assert!(error.contains("of namespace greedy share 48 MiB"), "{error}");
    }
    for (quota, hint) in [("1g", "share 48 MiB"), ("32m", "leave 32 MiB of its memory quota")] {
        let _ = admin(
            cluster,
            &format!("namespace update greedy --isolated --add-node {NODE} --max-memory {quota}"),
        )
        .ok();
        let error = build(large_buffer).fails_with(1);
        assert!(error.contains(hint), "{error}");
    }
    let _ = build("FROM busybox:1\nCOPY Dockerfile /\nRUN cat /Dockerfile\n").ok();
    let _ = admin(cluster, &format!("build -t shared:1 {}", context(large_buffer))).ok();
    until_no_work_is_left(cluster);
}
