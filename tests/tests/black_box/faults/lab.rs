//! The lab's faults are real, and stay inside the lab.

use std::fs;
use std::path::Path;
use std::process::Command;

use gantry_tests::{CommandOutput, FileSystem, Lab, until};

const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";

/// Runs a script in the root directory of a host's disk.
fn shell(lab: &Lab, host: &str, script: &str) -> CommandOutput {
    lab.exec(host, &["sh", "-ec", &format!("cd /var/lib/gantry; {script}")])
}

fn read(lab: &Lab, host: &str, file: &str) -> String {
    fs::read_to_string(lab.dir(host).join("data").join(file)).unwrap_or_default()
}

#[test]
fn a_power_cut_loses_what_was_not_flushed() {
    for file_system in FileSystem::ALL {
        let lab = Lab::up_with_disks(2, file_system);
        let mut boot_ids = vec![shell(&lab, "h1", BOOT_ID).ok()];
        for round in ["first", "second"] {
            let sleeper = lab.spawn("h1", "sleep.log", &["sleep", "600"]);
            // Hosts that are created meanwhile must not keep the file system, and its page cache, alive.
            let _other = Lab::up(1);
            let script = format!(
                "touch /run/gantry/file; ip link add extra type bridge
                 echo data >{round}-flushed; sync {round}-flushed .; echo data >{round}-cached"
            );
            let _ = shell(&lab, "h1", &script).ok();
            lab.cut_power(&["h1"]);
            assert!(!sleeper.is_alive());
            assert_ne!(shell(&lab, "h1", "true").code, 0, "the host is off");
            assert_eq!(read(&lab, "h1", &format!("{round}-flushed")), "data\n");
            assert_eq!(read(&lab, "h1", &format!("{round}-cached")), "", "{file_system:?}");

            lab.power_on("h1");
            assert_eq!(
                shell(&lab, "h1", "ls -A /run/gantry; ip link show type bridge").ok(),
                ""
            );
            let boot_id = shell(&lab, "h1", BOOT_ID).ok();
            assert!(!boot_ids.contains(&boot_id));
            boot_ids.push(boot_id);
        }
        let image = lab.root("h1").with_file_name("disk.img");
        let loop_devices =
            || CommandOutput::of(&Command::new("losetup").arg("-l").output().expect("losetup runs")).ok();
        assert!(loop_devices().contains(&*image.to_string_lossy()));
        drop(lab);
        assert!(!loop_devices().contains(&*image.to_string_lossy()));
    }
}

#[test]
fn a_host_without_power_closes_no_connection() {
    let lab = Lab::up_with_disks(2, FileSystem::Ext4);
    let listen = "import socket, time; connection = socket.create_server(('', 80)).accept(); time.sleep(600)";
    let _ = lab.spawn("h1", "listener.log", &["/usr/bin/python3", "-c", listen]);
    let connect = "until exec 3<>/dev/tcp/10.77.0.1/80; do sleep 0.05; done; cat <&3";
    let _ = lab.spawn("h2", "client.log", &["bash", "-c", connect]);
    let established = || shell(&lab, "h2", "ss -Ht state established").ok();
    until("the client is connected", || {
        (!established().is_empty()).then_some(()).ok_or_else(String::new)
    });
    lab.cut_power(&["h1"]);
    assert_ne!(established(), "");
}

#[test]
fn a_disk_fills_up_fails_and_is_rolled_back() {
    for (file_system, error) in [
        (FileSystem::Ext4, "Read-only file system"),
        (FileSystem::Xfs, "Input/output error"),
    ] {
        let lab = Lab::up_with_disks(1, file_system);
        let _ = shell(&lab, "h1", "echo monday >day").ok();
        lab.snapshot_disk("h1");

        let write = "dd if=/dev/zero of=large bs=64k count=1 conv=fsync";
        lab.fill_disk("h1");
        assert!(shell(&lab, "h1", write).fails_with(1).contains("No space left"));
        lab.free_disk("h1");
        until("the space is free", || {
            let output = shell(&lab, "h1", write);
            (output.code == 0).then_some(()).ok_or(output.err)
        });

        let _ = shell(&lab, "h1", "echo tuesday >day; sync day").ok();
        lab.make_disk_read_only("h1");
        let refused = lab.exec("h1", &["touch", "/var/lib/gantry/new"]).fails_with(1);
        assert!(refused.contains(error), "{refused}");
        lab.cut_power(&["h1"]);
        assert_eq!(read(&lab, "h1", "day"), "tuesday\n");

        lab.roll_back_disk("h1");
        lab.power_on("h1");
        assert_eq!(shell(&lab, "h1", "touch new; cat day").ok(), "monday\n");
    }
}

#[test]
fn a_file_system_that_is_not_the_hosts_own_is_refused() {
    let lab = Lab::up_with_disks(1, FileSystem::Ext4);
    let without_disks = Lab::up(1);
    // The foreign device is another lab's, so that a failure of this test harms nothing else.
    let foreign = Lab::up_with_disks(1, FileSystem::Ext4);
    let data = lab.dir("h1").join("data");
    fs::remove_file(&data).expect("the link can be removed");
    std::os::unix::fs::symlink(foreign.dir("h1").join("data"), &data).expect("the link can be replaced");

    for command in ["power-cut", "fill", "free", "read-only", "snapshot", "roll-back"] {
        let refused = lab.run(&[command, "h1"]).fails_with(1);
        assert!(refused.contains("refusing to touch"), "{command}: {refused}");
    }
    let refused = without_disks.run(&["free", "h1"]).fails_with(1);
    assert!(refused.contains("has no disk of its own"), "{refused}");
    let _ = shell(&foreign, "h1", "echo data >file; sync file").ok();
}

#[test]
fn mounts_propagate_within_a_host_only() {
    let lab = Lab::up(2);
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = dir.path().to_string_lossy();
    let mount = format!("unshare -m --propagation unchanged mount -t tmpfs inner {path}; touch {path}/file");
    let _ = shell(&lab, "h1", &mount).ok();
    assert_eq!(shell(&lab, "h1", &format!("findmnt -no SOURCE {path}")).ok(), "inner\n");
    assert_eq!(shell(&lab, "h2", &format!("ls {path}")).ok(), "");
    assert!(!Path::new(&*path).join("file").exists());
}

#[test]
fn a_clock_step_reaches_only_the_wall_clock_of_spawned_processes() {
    const DAY_S: i64 = 86_400;
    let lab = Lab::up(1);
    lab.set_clock_offset("h1", 0);
    // `time.sleep` fails under libfaketime; see findings/libfaketime-breaks-monotonic-sleep.sh.
    let report = "import select, time\nwhile True: print(int(time.time()), int(time.monotonic()), flush=True); select.select([], [], [], 0.1)";
    let _ = lab.spawn("h1", "clock.log", &["/usr/bin/python3", "-c", report]);
    for offset in [0, 3 * DAY_S, -DAY_S] {
        lab.set_clock_offset("h1", offset);
        until("the process has the new time", || {
            let log = fs::read_to_string(lab.dir("h1").join("clock.log")).unwrap_or_default();
            let line = log.lines().last().unwrap_or_default();
            let seen: Vec<i64> = line.split(' ').filter_map(|number| number.parse().ok()).collect();
            let real: i64 = shell(&lab, "h1", "date +%s").ok().trim().parse().expect("seconds");
            let monotonic = i64::try_from(gantry_tests::machine_ms() / 1000).expect("seconds");
            match seen[..] {
                [wall, steady] if (wall - real - offset).abs() < 60 && (steady - monotonic).abs() < 60 => Ok(()),
                _ => Err(line.to_string()),
            }
        });
    }
}

#[test]
fn a_worker_that_cannot_read_the_offset_of_its_clock_keeps_it() {
    const HOUR_S: i64 = 3600;
    let lab = Lab::up(1);
    lab.set_clock_offset("h1", HOUR_S);
    // libfaketime reads the offset again after two seconds.
    let script = "import os, select, time\n\
                  os.chroot('/srv')\n\
                  start = time.time()\n\
                  select.select([], [], [], 2.5)\n\
                  print(round((time.time() - start) / 3600))";
    fs::write(lab.dir("h1").join("srv/worker"), script).expect("write the script");
    let wrapper = lab.clock_wrapper("h1").expect("the clock is faked");
    let command = format!("cd /srv && {} /usr/bin/python3 worker", wrapper.display());
    assert_eq!(shell(&lab, "h1", &command).ok(), "0\n");
}

#[test]
fn a_host_with_systemd_powers_itself_off_and_keeps_its_disk() {
    if !Lab::can_boot() {
        return;
    }
    let lab = Lab::up_with_disks(1, FileSystem::Ext4);
    lab.boot("h1");
    assert_eq!(
        shell(&lab, "h1", "echo data >file; findmnt -no PROPAGATION /").ok(),
        "shared\n"
    );
    let _ = lab.exec("h1", &["systemctl", "poweroff"]);
    until("the host is off", || {
        (!lab.is_on("h1")).then_some(()).ok_or_else(String::new)
    });
    lab.power_on("h1");
    assert_eq!(shell(&lab, "h1", "cat file; echo data >cached").ok(), "data\n");
    lab.cut_power(&["h1"]);
    assert_eq!(read(&lab, "h1", "file"), "data\n");
    assert_eq!(read(&lab, "h1", "cached"), "");
}
