//! The projects in `deploy/examples` run unchanged under Docker Compose and on three nodes, also in an isolated namespace, and a client
//! observes the same.
//!
//! Their base image is replaced by one that already has their packages, so that the builds are short and need no network.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Debian, Docker, Lab, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 3,
    lease_s: 60,
};

/// The host of the client, which runs no containers.
const CLIENT: &str = "h1";

const DOCKER_HOST: &str = "h5";

const BASE_IMAGE: &str = "debian:bookworm-slim";

/// The exit code of curl if the connection is refused.
const REFUSED: i32 = 7;

struct Example {
    name: &'static str,
    /// The published port.
    port: u16,
    /// Ports that services listen on without publishing them.
    private_ports: &'static [u16],
    /// The services that keep running.
    services: &'static [&'static str],
    /// The path and the form of a request that stores data.
    write: Option<(&'static str, &'static str)>,
    /// The variable that is set for the second `up`.
    change: (&'static str, &'static str),
    /// Whether the change needs new images.
    builds: bool,
    /// The services that the change replaces.
    replaced: &'static [&'static str],
    /// Each path that the client reads, with a part of the response before and after the change.
    reads: &'static [(&'static str, &'static str, &'static str)],
}

#[test]
#[ignore = "long: builds and runs a project under two engines"]
fn php_and_mariadb_behave_as_under_docker_compose() {
    compare(&Example {
        name: "php-mariadb",
        port: 8080,
        private_ports: &[3306, 9000],
        services: &["db", "php", "web"],
        write: Some(("/", "name=Ada")),
        change: ("SITE_TITLE", "Visitors"),
        builds: false,
        replaced: &["php"],
        reads: &[
            ("/", "Guest book: Ada\n", "Visitors: Ada\n"),
            ("/cards/1.txt", "Thank you, Ada", "Thank you, Ada"),
            ("/cards/2.txt", "status 404", "status 404"),
        ],
    });
}

#[test]
#[ignore = "long: builds and runs a project under two engines"]
fn python_worker_behaves_as_under_docker_compose() {
    compare(&Example {
        name: "python-worker",
        port: 8000,
        private_ports: &[5432, 6379],
        services: &["db", "redis", "web", "worker"],
        write: Some(("/jobs", "text=hello")),
        change: ("RELEASE", "2"),
        builds: true,
        replaced: &["web", "worker"],
        reads: &[(
            "/",
            r#"{"done":1,"release":1,"results":["HELLO"],"schema":1}"#,
            r#"{"done":1,"release":2,"results":["HELLO"],"schema":2}"#,
        )],
    });
}

#[test]
#[ignore = "long: builds and runs a project under two engines"]
fn reverse_proxy_behaves_as_under_docker_compose() {
    compare(&Example {
        name: "reverse-proxy",
        port: 8088,
        private_ports: &[8080],
        services: &["api", "proxy", "site"],
        write: None,
        change: ("API_VERSION", "2"),
        builds: false,
        replaced: &["api"],
        reads: &[
            ("/api/version", r#"{"version":1}"#, r#"{"version":2}"#),
            ("/home", "location /pages/", "location /pages/"),
            ("/pages/", "Behind the proxy", "Behind the proxy"),
            ("/robots.txt", "Disallow: /api/", "Disallow: /api/"),
        ],
    });
}

fn compare(example: &Example) {
    // The build from conda-forge reports the version `dev`, so this looks for an option that version 5 has.
    let help = Command::new("docker-compose").args(["config", "--help"]).output();
    if !help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--lock-image-digests")) {
        eprintln!("SKIP: Docker Compose 5 is not installed: run deploy/setup");
        return;
    }
    let packages = example.packages();
    let packages: Vec<&str> = packages.iter().map(String::as_str).collect();
    let Some(root) = Debian::get().and_then(|debian| debian.root_with(&packages)) else {
        return;
    };
    let root = root.to_str().expect("a UTF-8 path");
    let lab = Lab::up(SHAPE.servers + SHAPE.agents + 1);
    let expected = {
        let Some(docker) = Docker::with_bridge(&lab, DOCKER_HOST) else {
            return;
        };
        let _ = docker.run(&["import", root, BASE_IMAGE]).ok();
        let engine = Engine {
            lab: &lab,
            hosts: vec![DOCKER_HOST.to_string()],
            compose: &|arguments| docker.compose(arguments),
        };
        engine.observe(example)
    };
    let cluster = Cluster::start_on(lab, SHAPE);
    let _ = cluster.gantry(&["image", "import", root, BASE_IMAGE]).ok();
    let engine = Engine {
        lab: &cluster.lab,
        hosts: cluster.agents(),
        compose: &|arguments| cluster.command(CLIENT, &[&["compose"], arguments].concat()),
    };
    assert_eq!(engine.observe(example), expected);
    let port = example.port.to_string();
    let isolate = [
        "namespace",
        "update",
        example.name,
        "--isolated",
        "--add-node",
        "*",
        "--add-port",
        &port,
    ];
    let _ = cluster.gantry(&isolate).ok();
    assert_eq!(engine.observe(example), expected, "in an isolated namespace");
}

impl Example {
    fn directory(&self) -> PathBuf {
        let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
        Path::new(&package).join("../deploy/examples").join(self.name)
    }

    /// Returns the packages that the project's Dockerfiles install.
    fn packages(&self) -> BTreeSet<String> {
        let mut packages = BTreeSet::new();
        for entry in fs::read_dir(self.directory()).expect("the example exists").flatten() {
            let dockerfile = fs::read_to_string(entry.path().join("Dockerfile")).unwrap_or_default();
            for rest in dockerfile.split("--no-install-recommends").skip(1) {
                packages.extend(
                    rest.split_whitespace()
                        .take_while(|word| *word != "\\")
                        .map(String::from),
                );
            }
        }
        packages
    }
}

/// Docker Compose or Gantry.
struct Engine<'a> {
    lab: &'a Lab,
    /// The hosts that must all serve a published port.
    hosts: Vec<String>,
    compose: &'a dyn Fn(&[&str]) -> Command,
}

impl Engine<'_> {
    /// Takes the project through up, a change, down and up again, and returns everything that the client has seen.
    fn observe(&self, example: &Example) -> Vec<String> {
        let file = example.directory().join("compose.yaml");
        let compose = |is_changed: bool, arguments: &[&str]| {
            let mut command = (self.compose)(&[&["-f", file.to_str().expect("a UTF-8 path")], arguments].concat());
            command
                .env_remove(example.change.0)
                .envs(is_changed.then_some(example.change));
            CommandOutput::of(&command.stdin(Stdio::null()).output().expect("the command runs")).ok()
        };
        let containers = |is_changed: bool| -> BTreeMap<&str, BTreeSet<String>> {
            let ids = |service: &str| -> BTreeSet<String> {
                compose(is_changed, &["ps", "-q", service])
                    .lines()
                    .map(String::from)
                    .collect()
            };
            example
                .services
                .iter()
                .map(|&service| (service, ids(service)))
                .collect()
        };
        let mut seen = Vec::new();

        compose(false, &["build"]);
        compose(false, &["up", "-d", "--wait"]);
        if let Some((path, form)) = example.write {
            self.until_response(&self.hosts[0], example.port, "/", "status 200");
            seen.push(self.request(&self.hosts[0], example.port, path, &["-d", form]).ok());
        }
        seen.extend(self.read(example, false));
        self.until_closed(example.private_ports);
        let first = containers(false);
        seen.extend(
            first
                .iter()
                .map(|(service, ids)| format!("{service}: {} containers", ids.len())),
        );
        compose(false, &["up", "-d", "--wait"]);
        assert_eq!(containers(false), first, "an unchanged project is left as it is");

        let build = if example.builds { "--build" } else { "--no-build" };
        compose(true, &["up", "-d", build, "--wait"]);
        seen.extend(self.read(example, true));
        // Gantry stops a replica after its successor serves, which can be after `up` has returned.
        let second = until("the replaced containers have stopped", || {
            let now = containers(true);
            let mut replaced = example.replaced.iter();
            match replaced.all(|service| now[service].is_disjoint(&first[service])) {
                true => Ok(now),
                false => Err(format!("{now:?}")),
            }
        });
        for (service, ids) in second {
            if !example.replaced.contains(&service) {
                assert_eq!(ids, first[service], "the change keeps the containers of {service}");
            }
            seen.push(format!("{service}: {} containers", ids.len()));
        }

        compose(true, &["down"]);
        self.until_closed(&[example.port]);
        assert_eq!(compose(true, &["ps", "-a", "-q"]).trim(), "");
        compose(true, &["up", "-d", "--wait"]);
        seen.extend(self.read(example, true));
        compose(true, &["down", "--volumes"]);
        self.until_closed(&[example.port]);
        seen
    }

    /// Returns the response for each path, which every host must give.
    fn read(&self, example: &Example, is_changed: bool) -> Vec<String> {
        let mut responses = Vec::new();
        for &(path, before, after) in example.reads {
            let part = if is_changed { after } else { before };
            let on = |host: &String| self.until_response(host, example.port, path, part);
            let distinct: BTreeSet<String> = self.hosts.iter().map(on).collect();
            responses.extend(distinct);
        }
        responses
    }

    /// Waits for a response that contains `part`. Neither engine waits for a service without a health check to listen.
    fn until_response(&self, host: &str, port: u16, path: &str, part: &str) -> String {
        until(&format!("{host}:{port}{path} returns {part:?}"), || {
            let CommandOutput { out, err, .. } = self.request(host, port, path, &[]);
            if out.contains(part) { Ok(out) } else { Err(out + &err) }
        })
    }

    fn until_closed(&self, ports: &[u16]) {
        for host in &self.hosts {
            for &port in ports {
                until(&format!("{host} refuses connections to port {port}"), || {
                    let output = self.request(host, port, "/", &[]);
                    if output.code == REFUSED {
                        Ok(())
                    } else {
                        Err(format!("{output:?}"))
                    }
                });
            }
        }
    }

    /// Prints the body, the status and some headers of a response.
    fn request(&self, host: &str, port: u16, path: &str, options: &[&str]) -> CommandOutput {
        let url = format!("http://{}:{port}{path}", Lab::address(host));
        let summary = "status %{http_code}, type %{content_type}, location %header{location}, edge %header{x-edge}";
        let curl = ["curl", "-sS", "--noproxy", "*", "-m", "10", "-w", summary, &url];
        self.lab.exec(CLIENT, &[&curl, options].concat())
    }
}
