//! Sequences of commands leave the same containers and volumes as in Docker Compose.

mod generate;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Docker, Lab, Stopwatch, busybox_rootfs};

use generate::{File, MOUNT_POINTS, Step};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 60,
};
const NODE: &str = "h2";
const DOCKER_HOST: &str = "h3";

/// The number of commands in a generated sequence.
const LENGTH: usize = 12;

/// How long Gantry may take to finish what a command does not wait for, such as stopping a replaced replica.
const SETTLING: Duration = Duration::from_secs(20);

/// Commands, each with the containers and volumes that Compose leaves. `less` is the file without `proxy`, and `renamed` the one with
/// `pgdata`. See [`Project::observe`] for the notation.
const CASES: &str = "
up -d                             | cache+ db+ proxy+ web+               | @0 @0 custom data gold keys shared uploads
down -v cache                     | db proxy web                         | @0 @0 data gold keys shared uploads
down db                           | proxy web                            | @0 @0 data gold keys shared uploads
down -v web                       | proxy                                | @0 gold keys shared
up -d                             | cache+ db+ proxy web+                | @0 @4 @4 custom data gold keys shared uploads
up -d -V web                      | cache db proxy web+                  | @0 @4 @4 @5 custom data gold keys shared uploads
stop web                          | cache db proxy web:exited            | @0 @4 @4 @5 custom data gold keys shared uploads
rm -fv                            | cache db proxy                       | @0 @4 @4 custom data gold keys shared uploads
run -T cache true                 | cache cache-run:exited db proxy      | @0 @4 @4 custom data gold keys shared uploads
renamed down -v cache db          | cache-run:exited proxy               | @0 @4 custom data gold keys shared uploads
less down -v --remove-orphans     |                                      | @0 @4 gold keys
up -d                             | cache+ db+ proxy+ web+               | @0 @11 @11 @4 custom data gold keys shared uploads
down cache proxy                  | db                                   | @0 @11 @11 @4 custom data gold keys shared uploads
-p down web                       | db                                   | @0 @11 @11 @4 custom data gold keys shared uploads
-p down -v                        |                                      | @0 @11 @4 gold
up -d --scale cache=2 cache       | cache+ cache+                        | @0 @11 @4 custom gold
up -d --always-recreate-deps      | cache db+ proxy+ web+                | @0 @11 @16 @16 @4 custom data gold keys shared uploads
up -d --scale cache=2 cache       | cache cache+ db proxy web            | @0 @11 @16 @16 @4 custom data gold keys shared uploads
up -d --no-recreate               | cache db proxy web                   | @0 @11 @16 @16 @4 custom data gold keys shared uploads
up -d debug                       | cache db debug+ proxy web            | @0 @11 @16 @16 @4 custom data gold keys shared traces uploads
less up -d --remove-orphans cache | cache db debug web                   | @0 @11 @16 @16 @4 custom data gold keys shared traces uploads
down --remove-orphans             | debug                                | @0 @11 @16 @16 @4 custom data gold keys shared traces uploads
up -d                             | cache+ db+ debug proxy+ web+         | @0 @11 @16 @16 @22 @22 @4 custom data gold keys shared traces uploads
up -d --no-recreate --scale cache=2 | cache cache+ db debug proxy web    | @0 @11 @16 @16 @22 @22 @4 custom data gold keys shared traces uploads
up -d                             | cache db debug proxy web             | @0 @11 @16 @16 @22 @22 @4 custom data gold keys shared traces uploads
up -d --force-recreate web        | cache db debug proxy web+            | @0 @11 @16 @16 @22 @22 @4 custom data gold keys shared traces uploads
rm -fsv db web                    | cache debug proxy                    | @0 @11 @16 @16 @22 @4 custom data gold keys shared traces uploads
";

#[test]
fn commands_remove_what_compose_removes() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let mut project = Project::new(&cluster, None, "shop");
    check_cases(&mut project);

    // `debug` is running, and its profile is inactive. Only `proxy` is an orphan.
    let without_proxy = File {
        lacks_proxy: true,
        ..File::default()
    };
    let file = cluster.manifest("compose.yaml", &without_proxy.text("shop"));
    for line in [
        "plan",
        "plan --prune",
        "compose --dry-run up -d cache",
        "apply",
        "apply --prune",
    ] {
        let mut words: Vec<&str> = line.split(' ').collect();
        words.splice(1..1, ["-f", file.as_str()]);
        let output = cluster.gantry(&words).ok();
        assert!(
            output.contains("proxy") && !output.contains("debug"),
            "{line}: {output}"
        );
    }
    let _ = cluster.until_ready("debug", 1);
}

#[test]
#[ignore = "long: hundreds of commands, in Docker Compose too"]
fn generated_sequences_leave_the_same_as_in_compose() {
    let seeds = std::env::var("GANTRY_SEQUENCES").unwrap_or_else(|_| "0..40".to_string());
    let (first, end) = seeds.split_once("..").expect("GANTRY_SEQUENCES=FIRST..END");
    let cluster = Cluster::start_on(Lab::up(3), SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let Some(docker) = start_docker(&cluster) else { return };
    check_cases(&mut Project::new(&cluster, Some(&docker), "shop"));

    let mut failed = Vec::new();
    for seed in first.parse::<u64>().expect("a number")..end.parse().expect("a number") {
        let name = format!("seed{seed}");
        let mut compose = Project::new(&cluster, Some(&docker), &name);
        let mut gantry = Project::new(&cluster, None, &name);
        let mut log = String::new();
        for step in generate::sequence(seed, LENGTH) {
            let expected = compose.run(&step);
            let seen = gantry.run(&step);
            let remains = compose.observe();
            compose.advance();
            log += &format!("{}\n    {:?}\n    {remains}\n", step.line, step.file);
            let found = gantry.settle(&remains);
            if found != remains || (expected.code == 0) != (seen.code == 0) {
                eprintln!("seed {seed}:\n{log}Gantry leaves\n    {found}\nCompose: {expected:?}\nGantry: {seen:?}\n");
                failed.push(seed);
                break;
            }
        }
        compose.remove();
        gantry.remove();
    }
    assert!(
        failed.is_empty(),
        "seeds {failed:?} differ; replay one with GANTRY_SEQUENCES=SEED..SEED+1"
    );
}

fn check_cases(project: &mut Project<'_>) {
    for case in CASES.trim().lines() {
        let (line, expected) = case.split_once('|').expect("three columns");
        let file = File {
            lacks_proxy: line.starts_with("less "),
            is_renamed: line.starts_with("renamed "),
            ..File::default()
        };
        let line = line
            .trim_start_matches("less ")
            .trim_start_matches("renamed ")
            .to_string();
        let output = project.run(&Step { file, line });
        assert_eq!(output.code, 0, "{case}: {output:?}");
        let expected = Vec::from_iter(expected.split_whitespace()).join(" ");
        assert_eq!(project.settle(&expected), expected, "{case}: {output:?}");
    }
}

/// Starts an engine whose image has a file at each mount point, so that a volume that a container has mounted is not empty.
fn start_docker(cluster: &Cluster) -> Option<Docker<'_>> {
    // The build from conda-forge reports the version `dev`, so this looks for an option that version 5 has.
    let help = cluster.lab.exec(DOCKER_HOST, &["docker-compose", "config", "--help"]);
    if !help.out.contains("--lock-image-digests") {
        eprintln!("SKIP: Docker Compose 5 is not installed");
        return None;
    }
    let docker = Docker::start(&cluster.lab, DOCKER_HOST, None)?;
    let dir = cluster.dir().join("docker");
    for path in MOUNT_POINTS {
        fs::create_dir_all(dir.join(format!("root{path}/content"))).expect("the directory is writable");
    }
    let image = busybox_rootfs(&dir);
    let _ = docker.run(&["import", &image.to_string_lossy(), "busybox:v1"]).ok();
    Some(docker)
}

/// A project in Docker if there is an engine, and otherwise in the cluster.
struct Project<'a> {
    cluster: &'a Cluster,
    docker: Option<&'a Docker<'a>>,
    name: String,
    /// The index of the current command.
    step: usize,
    /// The command that created each anonymous volume; `None` for those that are not compared.
    anonymous: BTreeMap<String, Option<usize>>,
    /// The containers that ran before the current command, and those that were last seen running.
    ran: BTreeSet<String>,
    running: BTreeSet<String>,
}

impl<'a> Project<'a> {
    fn new(cluster: &'a Cluster, docker: Option<&'a Docker<'a>>, name: &str) -> Self {
        let mut project = Self {
            cluster,
            docker,
            name: name.to_string(),
            step: 0,
            anonymous: BTreeMap::new(),
            ran: BTreeSet::new(),
            running: BTreeSet::new(),
        };
        project.anonymous = project.volumes().into_iter().map(|name| (name, None)).collect();
        project.client(&["volume", "create", &format!("{name}_gold")]);
        project
    }

    /// Runs `docker` or `gantry`.
    fn client(&self, arguments: &[&str]) -> String {
        match self.docker {
            Some(docker) => docker.run(arguments).ok(),
            None => self.cluster.gantry_on(NODE, arguments).ok(),
        }
    }

    fn run(&self, step: &Step) -> CommandOutput {
        let file = self.cluster.manifest("compose.yaml", &step.file.text(&self.name));
        let (selection, line) = match step.line.strip_prefix("-p ") {
            Some(line) => (["-p", &self.name], line),
            None => (["-f", &file], step.line.as_str()),
        };
        let words: Vec<&str> = selection.into_iter().chain(line.split_whitespace()).collect();
        let Some(docker) = self.docker else {
            return self.cluster.gantry(&[&["compose"], &words[..]].concat());
        };
        let output = docker.compose(&words).stdin(Stdio::null()).output();
        CommandOutput::of(&output.expect("the command runs"))
    }

    /// Returns the names of all volumes, except those that Compose has created for a container that it did not create.
    fn volumes(&self) -> Vec<String> {
        if self.docker.is_none() {
            return self.client(&["volume", "ls", "-q"]).lines().map(String::from).collect();
        }
        let listed = self.client(&["volume", "ls", "--format", "{{.Name}} {{.Mountpoint}}"]);
        let is_compared = |(name, path): &(&str, &str)| {
            !name.starts_with(&self.name) || name.ends_with("_gold") || Path::new(path).join("content").exists()
        };
        let volumes = listed.lines().filter_map(|line| line.split_once(' '));
        volumes.filter(is_compared).map(|(name, _)| name.to_string()).collect()
    }

    /// Returns `CONTAINERS | VOLUMES`. `web` has kept running, `web+` was started by the current command, and `web:exited` has that
    /// state. `@3` is an anonymous volume that the command with index 3 created.
    fn observe(&mut self) -> String {
        let filter = format!("name=^{}-", self.name);
        let format = "{{.ID}} {{.Names}} {{.State}}";
        let listed = match self.docker {
            Some(_) => self.client(&[
                "ps",
                "-a",
                "--no-trunc",
                "-f",
                &filter,
                "--format",
                &format!("{format} {{{{.Mounts}}}}"),
            ]),
            None => self.client(&["compose", "-p", &self.name, "ps", "-a", "--format", format]),
        };
        let mut containers = Vec::new();
        let mut volumes = Vec::new();
        self.running.clear();
        for line in listed.lines() {
            let fields: Vec<&str> = line.split(' ').collect();
            let id = fields[0];
            let name = fields[1];
            let state = fields[2];
            let mut shown = name.split('-').nth(1).expect("PROJECT-SERVICE-NUMBER").to_string();
            if name.contains("-run-") {
                shown += "-run";
                // Gantry keeps the anonymous volumes of a one-off command in its container.
                for mounted in fields[3..].iter().flat_map(|mounts| mounts.split(',')) {
                    self.anonymous.entry(mounted.to_string()).or_insert(None);
                }
            }
            containers.push(match state {
                "running" if self.ran.contains(id) => shown,
                "running" => format!("{shown}+"),
                _ => format!("{shown}:{state}"),
            });
            self.running.extend((state == "running").then(|| id.to_string()));
        }
        for name in self.volumes() {
            match name
                .strip_prefix(&self.name)
                .and_then(|rest| rest.strip_prefix(['_', '-']))
            {
                Some(key) => volumes.push(key.to_string()),
                None => {
                    let created = self.anonymous.entry(name).or_insert(Some(self.step));
                    volumes.extend(created.map(|step| format!("@{step}")));
                }
            }
        }
        containers.sort();
        volumes.sort();
        [containers, vec!["|".to_string()], volumes].concat().join(" ")
    }

    /// Ends the current command.
    fn advance(&mut self) {
        self.ran.clone_from(&self.running);
        self.step += 1;
    }

    /// Ends the current command once it has left `expected`, or after [`SETTLING`]. Returns what it has left.
    fn settle(&mut self, expected: &str) -> String {
        let watch = Stopwatch::start();
        let mut found = self.observe();
        while found != expected && watch.elapsed() < SETTLING {
            std::thread::sleep(Duration::from_millis(200));
            found = self.observe();
        }
        self.advance();
        found
    }

    fn remove(self) {
        if self.docker.is_none() {
            self.client(&["delete", "-n", &self.name, "--all", "--wait"]);
            return;
        }
        for id in self.client(&["ps", "-aq"]).lines() {
            self.client(&["rm", "-f", id]);
        }
    }
}
