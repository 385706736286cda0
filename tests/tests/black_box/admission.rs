//! Input that the server must reject or survive: raw API requests, large image manifests, Gantry's own ports, tags from a worker.

use std::fs;
use std::path::Path;
use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, Lab, binary};
use serde_json::json;
use sha2::{Digest, Sha256};

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

fn cluster(agents: usize) -> Cluster {
    Cluster::start(ClusterSpec {
        servers: 1,
        agents,
        lease_s: 20,
    })
}

/// Sends a request with the administrator's certificate, and returns the response with its headers.
fn curl(cluster: &Cluster, arguments: &[&str], body: &[u8], path: &str) -> String {
    let file = cluster.dir().join("body");
    fs::write(&file, body).expect("the body can be written");
    let identity = cluster.context().join("identity.pem").display().to_string();
    let data = format!("@{}", file.display());
    let url = format!("https://10.77.0.1:7600{path}");
    let mut command = vec!["curl", "-sSki", "--http2", "-m", "60", "--cert", &identity];
    if !body.is_empty() {
        command.extend(["--data-binary", &data]);
    }
    command.extend(arguments);
    command.push(&url);
    let output = cluster.lab.command("h1").args(command).output().expect("curl runs");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// Calls `Apply` without the CLI, with one service whose spec is given in the protobuf text format.
fn apply_raw(cluster: &Cluster, spec: &str) -> String {
    let text = cluster.dir().join("request.txt");
    let application = format!("application {{ namespace: 'raw' services {{ key: 'web' value {{ {spec} }} }} }}");
    fs::write(&text, application).expect("the request can be written");
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let encoded = Command::new("protoc")
        .current_dir(Path::new(&package).join("../proto"))
        .args(["--encode=gantry.api.v1.ApplyRequest", "gantry/api/v1/cluster.proto"])
        .stdin(fs::File::open(&text).expect("the request can be read"))
        .output()
        .expect("protoc runs");
    assert!(encoded.status.success(), "{encoded:?}");
    let request = encoded.stdout;
    let frame = [&[0][..], &(request.len() as u32).to_be_bytes(), &request].concat();
    let headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"];
    curl(cluster, &headers, &frame, "/gantry.api.v1.Cluster/Apply")
}

#[test]
fn the_server_rejects_invalid_specs_from_any_client() {
    let cluster = cluster(1);
    cluster.import_busybox(&["busybox:v1"]);
    let spec = |replicas: u32, resources: &str| {
        let container = format!("containers {{ spec {{ image: 'busybox:v1' }} resources {{ {resources} }} }}");
        format!("mode {{ replicated {{ replicas: {replicas} }} }} template {{ {container} }} ")
    };
    let port =
        |target: u32, published: u32| spec(0, "") + &format!("ports {{ target: {target} published: {published} }}");
    let depends_on = |name: &str| spec(0, "") + &format!("depends_on {{ key: '{name}' value {{}} }}");
    for (fields, path) in [
        (
            spec(0, "memory_limit_bytes: 1"),
            ".web.template.containers[0].resources.memory_limit",
        ),
        (port(0, 8080), ".web.ports[0].target"),
        (port(80, 7600), ".web.ports[0].published"),
        (port(65_616, 8080), "[web].ports[0].target"),
        (depends_on("web"), ".web.depends_on.web"),
        (depends_on("missing"), ".web.depends_on.missing"),
        (spec(100_001, ""), ".web.mode.replicated.replicas"),
    ] {
        let response = apply_raw(&cluster, &fields);
        assert!(response.contains("grpc-status: 3"), "{fields}: {response}");
        assert!(response.contains(&format!("services{path}")), "{response}");
    }
    assert_eq!(cluster.json(&["service", "ls"]), Ok(json!([])));
    let response = apply_raw(&cluster, &port(80, 8080));
    assert!(response.contains("grpc-status: 0"), "{response}");
}

fn digest(bytes: &[u8]) -> String {
    let hex: String = Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("sha256:{hex}")
}

#[test]
fn a_manifest_of_4_mb_is_stored_and_listed_with_its_annotations() {
    let cluster = cluster(1);
    cluster.import_busybox(&["busybox:v1"]);
    let config = br#"{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":[]}}"#;
    let upload = format!("/v2/big/blobs/uploads/?digest={}", digest(config));
    let response = curl(
        &cluster,
        &["-H", "content-type: application/octet-stream"],
        config,
        &upload,
    );
    assert!(response.starts_with("HTTP/2 201"), "{response}");

    let subject = digest(b"subject");
    let note = "a".repeat(4_000_000);
    let manifest = json!({
        "schemaVersion": 2, "mediaType": MANIFEST_TYPE, "layers": [], "annotations": { "note": note },
        "config": { "mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest(config), "size": config.len() },
        "subject": { "mediaType": MANIFEST_TYPE, "digest": subject, "size": 7 },
    });
    let put = ["-X", "PUT", "-H", &format!("content-type: {MANIFEST_TYPE}")];
    let response = curl(&cluster, &put, manifest.to_string().as_bytes(), "/v2/big/manifests/v1");
    assert!(response.starts_with("HTTP/2 201"), "{response}");
    let listing = curl(&cluster, &[], b"", &format!("/v2/big/referrers/{subject}"));
    assert!(listing.contains(&note), "{listing:.500}");

    let text = "name: after\nservices: {web: {image: 'busybox:v1', command: [sleep, '1000'], stop_grace_period: 0s}}";
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("after.yaml", text)])
        .ok();
    let _ = cluster.until_ready("web", 1);
}

#[test]
fn the_configured_port_of_an_agent_cannot_be_published() {
    let cluster = Cluster::start_on(
        Lab::up(2),
        ClusterSpec {
            servers: 1,
            agents: 0,
            lease_s: 20,
        },
    );
    let binary = binary();
    let token = cluster.token_file(&cluster.token("agent"));
    let parent = format!("gantry-{}-h2", cluster.lab.name());
    let mut agent = vec![
        binary.as_str(),
        "agent",
        "--join",
        "10.77.0.1:7600",
        "--token-file",
        &token,
    ];
    agent.extend(["--listen", "0.0.0.0:30000", "--advertise", "10.77.0.2:30000"]);
    agent.extend(["--name", "h2", "--cgroup-parent", &parent]);
    let _ = cluster.lab.spawn("h2", "agent.log", &agent);
    cluster.until_nodes_ready(1);
    cluster.import_busybox(&["busybox:v1"]);
    let apply = |port: &str| {
        let text = format!("name: own\nservices: {{web: {{image: 'busybox:v1', scale: 0, ports: [{port}]}}}}");
        cluster.gantry(&["apply", "-f", &cluster.manifest("own.yaml", &text)])
    };
    for port in [
        "'30000:80'",
        "'29999-30001:80/udp'",
        "{target: 80, published: 30000, mode: host}",
    ] {
        let error = apply(port).fails_with(1);
        assert!(error.contains("reserved for Gantry's agents"), "{port}: {error}");
    }
    let _ = apply("80").ok();
    let service = cluster.json(&["service", "inspect", "own/web"]).expect("it exists");
    assert!(service.to_string().contains("\"published\":30001"), "{service}");
}

#[test]
fn a_worker_without_credentials_cannot_move_a_cluster_tag() {
    let cluster = cluster(1);
    cluster.import_busybox(&["web:v1"]);
    let rootfs = gantry_tests::busybox_rootfs(cluster.dir()).display().to_string();
    let _ = cluster
        .gantry(&["image", "import", &rootfs, "other:v1", "--change", "ENV OTHER=1"])
        .ok();
    let pinned = || {
        let manifest = cluster.manifest("web.yaml", "name: tags\nservices: {web: {image: 'web:v1', scale: 0}}");
        cluster.gantry(&["apply", "-f", &manifest]).ok()
    };
    let _ = pinned();

    let binary = binary();
    let no_context = cluster.dir().join("none").display().to_string();
    let as_root = [&binary, "--context", &no_context, "image", "tag", "other:v1", "web:v1"];
    let tagged = cluster.lab.exec("h2", &as_root);
    let applied = pinned();
    assert!(!applied.contains("image_digest"), "{applied}");
    assert!(
        tagged.code == 0 && tagged.err.contains("on this node only"),
        "{}",
        tagged.err
    );

    let _ = cluster
        .gantry(&["image", "tag", "--node", "h2", "web:v1", "web:v1"])
        .ok();
    let applied = pinned();
    assert!(applied.contains("image_digest"), "{applied}");
    let events = cluster.gantry(&["events"]).ok();
    assert!(events.contains("tagged: moved from sha256:"), "{events}");
}

#[test]
fn image_load_sets_only_the_tags_in_the_archive() {
    let cluster = cluster(1);
    cluster.import_busybox(&["web:v1"]);
    let archive = cluster.dir().join("web.tar").display().to_string();
    let _ = cluster
        .gantry(&["image", "save", "--oci", "--to", &archive, "web:v1"])
        .ok();
    // The node has another name for the loaded image.
    let binary = binary();
    let no_context = cluster.dir().join("none").display().to_string();
    let as_root = [&binary, "--context", &no_context, "image", "tag", "web:v1", "db:v1"];
    let _ = cluster.lab.exec("h2", &as_root).ok();

    let loaded = cluster.gantry(&["image", "load", &archive]).ok();
    let events = cluster.gantry(&["events"]).ok();
    assert!(
        !events
            .lines()
            .any(|line| line.contains("db:v1") && line.contains("tagged")),
        "{events}"
    );
    assert!(loaded.contains("web:v1") && !loaded.contains("db:v1"), "{loaded}");
}

#[test]
fn ambiguous_name_is_rejected_with_its_candidates() {
    let cluster = cluster(1);
    cluster.import_busybox(&["busybox:v1"]);
    for project in ["blog", "shop"] {
        let service = "{image: 'busybox:v1', command: [sleep, '1000'], deploy: {update_config: {monitor: 200ms}}}";
        let manifest = cluster.manifest("pg.yaml", &format!("name: {project}\nservices: {{pg: {service}}}"));
        let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    }
    for name in ["pg.1", "pg"] {
        let source = format!("{name}:/etc");
        let commands: [&[&str]; 4] = [
            &["exec", name, "true"],
            &["logs", name],
            &["explain", name],
            &["cp", &source, "-"],
        ];
        for command in commands {
            let error = cluster.gantry(command).fails_with(1);
            let candidates = format!("blog/{name}, shop/{name}");
            assert!(
                error.contains(&candidates) && error.contains("-n "),
                "{command:?}: {error}"
            );
        }
    }
    let _ = cluster.gantry(&["exec", "-n", "shop", "pg.1", "true"]).ok();
}

#[test]
fn run_rejects_a_reserved_port_before_it_creates_the_container() {
    let cluster = cluster(1);
    cluster.import_busybox(&["busybox:v1"]);
    for port in ["7601:80", "7602:53/udp"] {
        let run = ["run", "-d", "--name", "own", "-p", port, "busybox:v1", "true"];
        let answer = cluster.gantry_on("h2", &run);
        assert_ne!(answer.code, 0, "{port}");
        let error = answer.err;
        assert!(error.contains("ports[0].published"), "{port}: {error}");
        assert!(error.contains("reserved for Gantry's"), "{port}: {error}");
    }
}
