//! Test support: a per-test parent cgroup, assertions on its files, and cleanup.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use gantry_cgroup::{CgroupError, Controller, Device, Group, Layout, Limits};

/// The cgroups of one test.
pub struct Fixture {
    pub layout: Layout,
    pub parent: String,
}

impl Fixture {
    /// Prints a skip message and returns `None` if cgroups cannot be created or a controller is missing.
    pub fn new(test: &str, needed: &[Controller]) -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            eprintln!("SKIP: cgroups require root");
            return None;
        }
        let fixture = Self {
            layout: Layout::detect().expect("cgroups are mounted"),
            parent: format!("gantry-test-{test}-{}", std::process::id()),
        };
        for controller in needed {
            if !fixture.has(*controller) {
                eprintln!("SKIP: this machine has no {} controller", controller.name());
                return None;
            }
        }
        Some(fixture)
    }

    pub fn has(&self, controller: Controller) -> bool {
        self.is_v1(controller) || self.unified_controllers().contains(&name_in_unified(controller))
    }

    pub fn is_v1(&self, controller: Controller) -> bool {
        self.layout
            .v1_mounts()
            .values()
            .any(|controllers| controllers.contains(&controller))
    }

    fn unified_controllers(&self) -> Vec<String> {
        let mount = unified_mount().unwrap_or_default();
        let listed = std::fs::read_to_string(mount.join("cgroup.controllers")).unwrap_or_default();
        let core = if unified_mount().is_some() {
            "freezer devices cpuacct"
        } else {
            ""
        };
        listed
            .split_whitespace()
            .chain(core.split_whitespace())
            .map(str::to_string)
            .collect()
    }

    pub fn has_unified(&self) -> bool {
        unified_mount().is_some()
    }

    pub fn group(&self, name: &str) -> Group {
        Group::at(&self.layout, &self.parent, name)
    }

    pub fn try_create(&self, name: &str, limits: &Limits) -> Result<Group, CgroupError> {
        Group::create(&self.layout, &self.parent, name, limits)
    }

    pub fn create(&self, name: &str, limits: &Limits) -> Group {
        self.try_create(name, limits).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Reads the file for this host's cgroup version. `v1` has the form `controller/file`.
    pub fn read(&self, name: &str, v1: &str, v2: &str) -> String {
        let own = v1.split_once('/').map(|(controller, file)| {
            let mounts = self.layout.v1_mounts();
            let mount = mounts
                .iter()
                .find(|(_, controllers)| controllers.iter().any(|own| own.name() == controller));
            mount.map(|(mount, _)| mount.join(&self.parent).join(name).join(file))
        });
        match own.flatten() {
            Some(path) => std::fs::read_to_string(path).unwrap_or_default().trim().to_string(),
            None => self.read_unified(name, v2),
        }
    }

    /// Returns whether the kernel keeps v1 soft limits; Linux 7.3 accepts and discards them. Probes the parent cgroup,
    /// which must already exist.
    pub fn keeps_reservations(&self) -> bool {
        let mut mounts = self.layout.v1_mounts().into_iter();
        mounts
            .find(|(_, controllers)| controllers.contains(&Controller::Memory))
            .is_none_or(|(mount, _)| {
                let file = mount.join(&self.parent).join("memory.soft_limit_in_bytes");
                let bytes = (1 << 30).to_string();
                std::fs::write(&file, &bytes).expect("writes");
                std::fs::read_to_string(file).expect("reads").trim() == bytes
            })
    }

    pub fn read_unified(&self, name: &str, file: &str) -> String {
        let path = unified_mount()
            .unwrap_or_default()
            .join(&self.parent)
            .join(name)
            .join(file);
        std::fs::read_to_string(path).unwrap_or_default().trim().to_string()
    }

    /// Asserts the contents of the file for this host's version. Swap files exist only with swap accounting.
    #[track_caller]
    pub fn expect(&self, name: &str, (v1, in_v1): (&str, &str), (v2, in_v2): (&str, &str)) {
        let controller = v1.split('/').next().unwrap_or_default();
        let is_v1 = Controller::ALL
            .into_iter()
            .any(|own| own.name() == controller && self.is_v1(own));
        let (file, expected) = if is_v1 { (v1, in_v1) } else { (v2, in_v2) };
        assert_eq!(self.read(name, v1, v2), expected, "{file} of {name}");
    }

    /// Moves this process back to the root cgroup.
    pub fn leave(&self) {
        for mount in self.layout.v1_mounts().into_keys().chain(unified_mount()) {
            let joined = std::fs::read_to_string(mount.join(&self.parent).join("all/cgroup.procs"));
            if joined.is_ok_and(|processes| !processes.is_empty()) {
                std::fs::write(mount.join("cgroup.procs"), "0").expect("leaves");
            }
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let group = Group::at(&self.layout, &self.parent, "");
        let outcome = group.kill_all().and_then(|()| group.remove());
        if let Err(error) = outcome {
            eprintln!("clean-up: {error}");
        }
    }
}

fn name_in_unified(controller: Controller) -> String {
    if controller == Controller::Io {
        "io"
    } else {
        controller.name()
    }
    .to_string()
}

fn unified_mount() -> Option<PathBuf> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").expect("mount table");
    let line = table.lines().find(|line| line.contains(" - cgroup2 "))?;
    line.split(' ').nth(4).map(PathBuf::from)
}

/// Returns a whole block device of this host.
pub fn some_disk() -> Option<Device> {
    let entries = std::fs::read_dir("/sys/block").ok()?.flatten();
    let nodes = entries.map(|entry| Path::new("/dev").join(entry.file_name()));
    nodes.into_iter().find_map(|node| Device::of(&node).ok())
}

/// Returns a huge page size as spelled in cgroup file names.
pub fn huge_page_size() -> Option<String> {
    let entries = std::fs::read_dir("/sys/kernel/mm/hugepages").ok()?.flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let kilobytes = names.filter_map(|name| name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse::<u64>().ok());
    kilobytes.min().map(|size| {
        if size >= 1 << 20 {
            format!("{}GB", size >> 20)
        } else {
            format!("{}MB", size >> 10)
        }
    })
}

pub fn sleeper() -> Child {
    Command::new("sleep").arg("1000").spawn().expect("spawns")
}

/// Returns whether a process in the cgroup can read the device.
pub fn can_read_within(group: &Group, device: &str) -> bool {
    let mut child = Command::new("sh")
        .args(["-c", "read go; exec head -c 1 \"$0\"", device])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("spawns");
    group.add(child.id()).expect("joins");
    let mut input = child.stdin.take().expect("piped");
    std::io::Write::write_all(&mut input, b"go\n").expect("writes");
    child.wait().expect("exits").success()
}
