//! The cluster registry, tested with real clients: skopeo, the Docker CLI with a private daemon, and curl.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Docker, until, within};
use serde_json::Value;
use tempfile::TempDir;

const HOST: &str = "10.77.0.1:7600";

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 10,
};

/// A registry client with a directory that holds the CA certificate and credentials.
struct Client<'a> {
    cluster: &'a Cluster,
    dir: TempDir,
}

impl<'a> Client<'a> {
    fn new(cluster: &'a Cluster, token: &str) -> Self {
        let client = Self {
            cluster,
            dir: TempDir::new().expect("temporary directory"),
        };
        fs::create_dir(client.certificates()).expect("create directory");
        let ca = cluster.gantry(&["registry", "ca"]).ok();
        fs::write(client.certificates().join("ca.crt"), ca).expect("write certificate");
        let auth = base64(&format!("user:{token}"));
        let login = format!("{{\"auths\":{{\"{HOST}\":{{\"auth\":\"{auth}\"}}}}}}");
        fs::write(client.login(), login).expect("write credentials");
        client
    }

    fn certificates(&self) -> PathBuf {
        self.dir.path().join("certs")
    }

    fn login(&self) -> PathBuf {
        self.dir.path().join("auth.json")
    }

    fn run(&self, command: &[&str]) -> CommandOutput {
        let mut run = self.cluster.lab.command("h1");
        let output = run.args(["timeout", "120"]).args(command).stdin(Stdio::null()).output();
        CommandOutput::of(&output.expect("the client can be run"))
    }

    fn copy(&self, options: &[&str], from: &str, to: &str) -> CommandOutput {
        let login = self.login();
        let certificates = self.certificates();
        let login = login.to_string_lossy();
        let certificates = certificates.to_string_lossy();
        let side = |location: &str, side: &str| {
            if location.starts_with("docker://") {
                vec![
                    format!("--{side}-authfile={login}"),
                    format!("--{side}-cert-dir={certificates}"),
                ]
            } else {
                Vec::new()
            }
        };
        let sides = [side(from, "src"), side(to, "dest")].concat();
        let mut command = vec!["skopeo", "--insecure-policy", "copy", "--quiet"];
        command.extend(options);
        command.extend(sides.iter().map(String::as_str));
        command.extend([from, to]);
        self.run(&command)
    }

    /// Sends a request with curl and returns the status and body.
    fn curl(&self, arguments: &[&str], path: &str) -> (u32, String) {
        let ca = self.certificates().join("ca.crt");
        let url = format!("https://{HOST}{path}");
        let mut command = vec!["curl", "-sS", "--cacert"];
        let ca = ca.to_string_lossy();
        command.extend([&*ca, "-w", "\n%{http_code}"]);
        command.extend(arguments);
        command.push(&url);
        let out = self.run(&command).ok();
        let (body, code) = out.rsplit_once('\n').expect("curl prints the status last");
        (code.parse().expect("a status"), body.to_string())
    }
}

fn base64(text: &str) -> String {
    let mut command = Command::new("base64");
    let mut child = command
        .arg("-w0")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("base64 runs");
    let mut input = child.stdin.take().expect("stdin is piped");
    std::io::Write::write_all(&mut input, text.as_bytes()).expect("write to base64");
    drop(input);
    String::from_utf8(child.wait_with_output().expect("base64 exits").stdout).expect("base64 is ASCII")
}

fn token(cluster: &Cluster, arguments: &[&str]) -> String {
    let created = cluster.gantry(&[&["registry", "token", "create"], arguments].concat());
    created.ok().trim().to_string()
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Pushes `base:v1` with skopeo as `NAME:v1` in the given manifest format, and returns its location.
fn push(client: &Client<'_>, format: &str, name: &str) -> String {
    let archive = text(&client.dir.path().join(format!("{format}.tar")));
    let _ = client
        .cluster
        .gantry(&["image", "save", "--to", &archive, "base:v1"])
        .ok();
    let location = format!("docker://{HOST}/{name}:v1");
    let _ = client
        .copy(&["--format", format], &format!("docker-archive:{archive}"), &location)
        .ok();
    location
}

fn layers_of(client: &Client<'_>, location: &str) -> Value {
    let login = text(&client.login());
    let certificates = text(&client.certificates());
    let command = [
        "skopeo",
        "inspect",
        "--authfile",
        &login,
        "--cert-dir",
        &certificates,
        location,
    ];
    let out = client.run(&command).ok();
    serde_json::from_str::<Value>(&out).expect("skopeo prints JSON")["Layers"].clone()
}

#[test]
fn skopeo_pulls_an_imported_image() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["base:v1"]);
    let client = Client::new(&cluster, &token(&cluster, &["ci", "--push", "--delete"]));
    let pulled = text(&client.dir.path().join("pulled"));
    let _ = client
        .copy(&[], &format!("docker://{HOST}/base:v1"), &format!("oci:{pulled}:x"))
        .ok();
}

#[test]
fn skopeo_pushes_and_pulls_every_manifest_format() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["base:v1"]);
    let client = Client::new(&cluster, &token(&cluster, &["ci", "--push", "--delete"]));
    for (format, name) in [("oci", "web"), ("v2s2", "ghcr.io/team/web")] {
        let location = push(&client, format, name);
        let back = text(&client.dir.path().join(format!("back-{format}")));
        let _ = client.copy(&[], &location, &format!("dir:{back}")).ok();
        assert!(
            layers_of(&client, &location)
                .as_array()
                .is_some_and(|layers| !layers.is_empty())
        );
    }
    let tags = cluster
        .json(&["image", "ls"])
        .expect("images can be listed")
        .to_string();
    assert!(tags.contains("ghcr.io/team/web"), "{tags}");
}

#[test]
fn pushed_image_is_deployed_by_the_server_address_and_pinned_by_digest() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["base:v1"]);
    let client = Client::new(&cluster, &token(&cluster, &["ci", "--push", "--delete"]));
    push(&client, "oci", "web");
    let manifest =
        format!("services: {{web: {{image: '{HOST}/web:v1', command: ['sleep', '1000'], stop_grace_period: 1s}}}}");
    let manifest = cluster.manifest("web.yaml", &manifest);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "-n", "shop"]).ok();
    let _ = cluster.until_ready("web", 1);
    let service = cluster.json(&["service", "inspect", "shop/web"]).expect("the service");
    assert!(service.to_string().contains("sha256:"), "{service}");
}

#[test]
fn deleted_image_cannot_be_pulled() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["base:v1"]);
    let client = Client::new(&cluster, &token(&cluster, &["ci", "--push", "--delete"]));
    let location = push(&client, "v2s2", "ghcr.io/team/web");
    let (code, _) = client.curl(
        &["-u", &format!("x:{}", token(&cluster, &["--delete"])), "-X", "DELETE"],
        "/v2/ghcr.io/team/web/manifests/v1",
    );
    assert_eq!(code, 202);
    let gone = client.copy(
        &[],
        &location,
        &format!("dir:{}", text(&client.dir.path().join("gone"))),
    );
    assert_ne!(gone.code, 0, "{gone:?}");
}

#[test]
fn tokens_control_access() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["team/a:1", "other:1"]);
    let reader = token(&cluster, &["reader", "--repository", "team/*"]);
    let client = Client::new(&cluster, &reader);
    let login = |token: &str| format!("user:{token}");
    assert_eq!(client.curl(&[], "/v2/").0, 401);
    assert_eq!(client.curl(&["-u", "a:wrong"], "/v2/").0, 401);
    assert_eq!(client.curl(&["-u", &login(&reader)], "/v2/").0, 200);
    assert_eq!(client.curl(&["-u", &login(&reader)], "/v2/team/a/manifests/1").0, 200);
    assert_eq!(client.curl(&["-u", &login(&reader)], "/v2/other/manifests/1").0, 403);
    assert_eq!(
        client
            .curl(&["-u", &login(&reader), "-X", "POST"], "/v2/team/a/blobs/uploads/")
            .0,
        403
    );
    let (_, catalog) = client.curl(&["-u", &login(&reader)], "/v2/_catalog");
    assert_eq!(catalog, r#"{"repositories":["team/a"]}"#);
}

#[test]
fn bearer_token_is_scoped_and_revoked_with_its_parent() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["team/a:1", "other:1"]);
    let reader = token(&cluster, &["reader", "--repository", "team/*"]);
    let client = Client::new(&cluster, &reader);
    let login = |token: &str| format!("user:{token}");
    // The bearer token flow: a challenge, then a temporary token that is revoked along with the token it was issued
    // for.
    let (_, headers) = client.curl(&["-D", "-"], "/v2/team/a/tags/list");
    assert!(
        headers.to_lowercase().contains("www-authenticate: bearer realm="),
        "{headers}"
    );
    let path = format!("/v2/token?service={HOST}&scope=repository:team/a:pull,push");
    let (code, issued) = client.curl(&["-u", &login(&reader)], &path);
    assert_eq!(code, 200);
    let issued: Value = serde_json::from_str(&issued).expect("a token");
    let bearer = format!(
        "Authorization: Bearer {}",
        issued["token"].as_str().expect("the token is a string")
    );
    assert_eq!(client.curl(&["-H", &bearer], "/v2/team/a/tags/list").0, 200);
    assert_eq!(
        client
            .curl(&["-H", &bearer, "-X", "POST"], "/v2/team/a/blobs/uploads/")
            .0,
        401
    );
    assert_eq!(client.curl(&["-H", &bearer], "/v2/other/tags/list").0, 401);
    let _ = cluster.gantry(&["registry", "token", "revoke", "reader"]).ok();
    assert_eq!(client.curl(&["-H", &bearer], "/v2/team/a/tags/list").0, 401);
    assert_eq!(client.curl(&["-u", &login(&reader)], "/v2/").0, 401);
    let listed = cluster.gantry(&["registry", "token", "ls"]).ok();
    assert!(!listed.contains("reader"), "{listed}");
}

#[test]
fn upload_resumes_after_a_broken_connection() {
    let cluster = Cluster::start(SHAPE);
    let login = format!("x:{}", token(&cluster, &["--push"]));
    let client = Client::new(&cluster, "unused");
    let content = client.dir.path().join("content");
    let bytes: Vec<u8> = (0..3_000_000_u32).map(|number| (number % 251) as u8).collect();
    fs::write(&content, &bytes).expect("a file");
    let digest = client.run(&["sha256sum", &text(&content)]).ok();
    let digest = digest.split(' ').next().expect("a digest").to_string();
    let (code, headers) = client.curl(&["-u", &login, "-X", "POST", "-D", "-"], "/v2/app/blobs/uploads/");
    assert_eq!(code, 202, "{headers}");
    let location = headers
        .lines()
        .find_map(|line| line.to_lowercase().strip_prefix("location: ").map(str::to_string));
    let location = location.expect("a location").trim().to_string();

    // The client announces more than it sends, then disconnects.
    let announced = format!("Content-Length: {}", bytes.len());
    let half = client.dir.path().join("half");
    fs::write(&half, &bytes[..1_000_000]).expect("a file");
    let ca = text(&client.certificates().join("ca.crt"));
    let url = format!("https://{HOST}{location}");
    let broken = client.run(&[
        "curl",
        "-sS",
        "--http1.1",
        "--max-time",
        "3",
        "--cacert",
        &ca,
        "-u",
        &login,
        "-X",
        "PATCH",
        "-H",
        &announced,
        "-H",
        "Content-Type: application/octet-stream",
        "--data-binary",
        &format!("@{}", text(&half)),
        &url,
    ]);
    assert_ne!(broken.code, 0, "{broken:?}");

    // The received bytes are kept and the upload resumes; a chunk at the wrong offset is rejected.
    let received = within(
        std::time::Duration::from_secs(30),
        "the upload offset is reported",
        || {
            let (code, headers) = client.curl(&["-u", &login, "-D", "-"], &location);
            let range = headers
                .lines()
                .find_map(|line| line.to_lowercase().strip_prefix("range: 0-").map(str::to_string));
            let received = range
                .and_then(|range| range.trim().parse::<usize>().ok())
                .map(|last| last + 1);
            received.filter(|received| code == 204 && *received > 1).ok_or(headers)
        },
    );
    assert!(received <= 1_000_000, "{received}");
    let wrong = [
        "-u",
        &login,
        "-X",
        "PATCH",
        "-H",
        "Content-Range: 5-9",
        "--data-binary",
        "abcde",
    ];
    assert_eq!(client.curl(&wrong, &location).0, 416);
    let rest = client.dir.path().join("rest");
    fs::write(&rest, &bytes[received..]).expect("a file");
    let range = format!("Content-Range: {received}-{}", bytes.len() - 1);
    let from_rest = format!("@{}", text(&rest));
    let (code, body) = client.curl(
        &["-u", &login, "-X", "PATCH", "-H", &range, "--data-binary", &from_rest],
        &location,
    );
    assert_eq!(code, 202, "{body}");
    let (code, body) = client.curl(
        &["-u", &login, "-X", "PUT"],
        &format!("{location}?digest=sha256:{digest}"),
    );
    assert_eq!(code, 201, "{body}");
    let back = text(&client.dir.path().join("back"));
    let (code, _) = client.curl(&["-u", &login, "-o", &back], &format!("/v2/app/blobs/sha256:{digest}"));
    assert_eq!((code, fs::read(&back).expect("the blob")), (200, bytes));
}

#[test]
fn docker_pushes_and_pulls() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["base:v1"]);
    let ca = cluster.gantry(&["registry", "ca"]).ok();
    let Some(docker) = Docker::start(&cluster.lab, "h1", Some((HOST, &ca))) else {
        return;
    };
    let secret = token(&cluster, &["--push"]);
    let _ = docker.run(&["login", "-u", "user", "-p", &secret, HOST]).ok();
    let _ = docker.run(&["pull", &format!("{HOST}/base:v1")]).ok();
    let _ = docker
        .run(&["tag", &format!("{HOST}/base:v1"), &format!("{HOST}/team/copy:v2")])
        .ok();
    let _ = docker.run(&["push", &format!("{HOST}/team/copy:v2")]).ok();
    let tags = cluster
        .json(&["image", "ls"])
        .expect("images can be listed")
        .to_string();
    assert!(tags.contains("team/copy"), "{tags}");
    let _ = docker
        .run(&["rmi", &format!("{HOST}/team/copy:v2"), &format!("{HOST}/base:v1")])
        .ok();
    let _ = docker.run(&["pull", &format!("{HOST}/team/copy:v2")]).ok();
    let refused = docker.run(&["login", "-u", "user", "-p", "wrong", HOST]);
    assert_ne!(refused.code, 0, "{refused:?}");
}

/// Returns the nodes on which the repository's image is pinned.
fn pinned_on(cluster: &Cluster, repository: &str) -> Result<Vec<String>, String> {
    let images = cluster.gantry(&["image", "ls", "-o", "json"]);
    let images: Value = serde_json::from_str(&images.out).map_err(|error| format!("{error}: {}", images.err))?;
    let image = images
        .as_array()
        .into_iter()
        .flatten()
        .find(|image| image.to_string().contains(repository));
    let image = image.ok_or_else(|| images.to_string())?;
    let pinned_on = image["pinned_on"].as_array().into_iter().flatten();
    Ok(pinned_on.filter_map(|id| id.as_str().map(str::to_string)).collect())
}

#[test]
fn pull_survives_the_death_of_the_serving_node() {
    let cluster = Cluster::start(ClusterSpec { agents: 2, ..SHAPE });
    let secret = token(&cluster, &["--push"]);
    let client = Client::new(&cluster, &secret);
    let login = format!("x:{secret}");

    // 64 MiB of incompressible data.
    let root = client.dir.path().join("root");
    fs::create_dir(&root).expect("directory");
    let _ = client
        .run(&[
            "dd",
            "if=/dev/urandom",
            &format!("of={}/noise", text(&root)),
            "bs=1M",
            "count=64",
        ])
        .ok();
    let tar = text(&client.dir.path().join("root.tar"));
    let _ = client.run(&["tar", "-C", &text(&root), "-cf", &tar, "."]).ok();
    let _ = cluster.gantry(&["image", "import", &tar, "big:v1"]).ok();
    until("the image is pinned on two nodes", || {
        let nodes = pinned_on(&cluster, "big")?;
        if nodes.len() == 2 {
            Ok(())
        } else {
            Err(format!("{nodes:?}"))
        }
    });
    let (_, manifest) = client.curl(&["-u", &login], "/v2/big/manifests/v1");
    let manifest: Value = serde_json::from_str(&manifest).expect("a manifest");
    let layer = &manifest["layers"][0];
    let digest = layer["digest"].as_str().expect("a digest").to_string();

    // A slow client, so that the node dies mid-transfer. Whichever node is serving, one of the two stays up.
    let ca = text(&client.certificates().join("ca.crt"));
    let back = text(&client.dir.path().join("back"));
    let mut command = cluster.lab.command("h1");
    let pull = command
        .args([
            "curl",
            "-sS",
            "--limit-rate",
            "8M",
            "--max-time",
            "120",
            "--cacert",
            &ca,
            "-u",
            &login,
            "-o",
            &back,
        ])
        .arg(format!("https://{HOST}/v2/big/blobs/{digest}"))
        .stdin(Stdio::null())
        .spawn()
        .expect("curl runs");
    until("the pull is in progress", || {
        let length = fs::metadata(&back).map_or(0, |metadata| metadata.len());
        if length > 1 << 20 {
            Ok(())
        } else {
            Err(length.to_string())
        }
    });
    for host in ["h2", "h3"] {
        cluster.process("agent", host).kill();
        if host == "h2" {
            // Kill the agents one at a time, restarting the first before killing the second.
            cluster.start_agent("h2");
            cluster.until_nodes_ready(2);
        }
    }
    let output = pull.wait_with_output().expect("curl exits");
    assert!(output.status.success(), "{output:?}");
    let found = client.run(&["sha256sum", &back]).ok();
    assert!(found.starts_with(digest.trim_start_matches("sha256:")), "{found}");
}

#[test]
fn a_reference_to_the_cluster_registry_is_resolved_nowhere_else() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["team/web:v1"]);
    let run = |line: &str| cluster.gantry_on("h2", &line.split(' ').collect::<Vec<_>>());
    let commands = |tag: &str| {
        let image = format!("{HOST}/team/web:{tag}");
        let compose = format!(
            "name: shop\nservices: {{web: {{image: '{image}', pull_policy: always, command: [sleep, '1000'], stop_grace_period: 0s}}}}"
        );
        let compose = cluster.manifest("web.yaml", &compose);
        let dockerfile = cluster.lab.write("h2", "web/Dockerfile", &format!("FROM {image}\n"));
        [
            format!("plan -f {compose}"),
            format!("apply -f {compose}"),
            format!("service update shop/web --image {image}"),
            format!("compose -f {compose} pull"),
            format!("run --rm --pull always {image} true"),
            format!("build --pull {}", dockerfile.trim_end_matches("/Dockerfile")),
        ]
    };
    for command in commands("v1") {
        let output = run(&command).ok();
        assert!(!output.contains("pull team/web"), "{command}: {output}");
    }
    let _ = cluster.until_ready("web", 1);
    for command in commands("v9") {
        let output = run(&command);
        assert!(
            output.code != 0 && output.err.contains("is not in the cluster"),
            "{command}: {output:?}"
        );
    }

    for (name, tag) in [("present", "v1"), ("absent", "v9")] {
        let pod = format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: default}}\nspec:\n  terminationGracePeriodSeconds: 0\n  \
             containers: [{{name: main, image: '{HOST}/team/web:{tag}', imagePullPolicy: Always, command: [sleep, '1000']}}]\n"
        );
        let _ = run(&format!("apply -f {}", cluster.manifest("pod.yaml", &pod))).ok();
    }
    until("one pod has its image and the other has failed", || {
        let events = run("events").ok();
        let is_done = events.contains("team/web:v1 is sha256:") && events.contains("is not in the cluster's registry");
        is_done.then_some(()).ok_or(events)
    });
}
