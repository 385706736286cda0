//! The images of one namespace, as other namespaces and nodes see them.

use std::fs;

use gantry_tests::{Cluster, CommandOutput, Lab, until};

use super::{SERVER, SLEEPER, User, admin, assert_fails, deploy, start};

const PRIVATE: &str = "gantry.local/team/team-api:latest";

/// Reads the image layout `ARGV[1]`, and writes three images into `ARGV[2]`, each as a layout and as a repository for a static web
/// server: `whole` is a copy, `named` lacks the blobs, and `claimed` has the same diff IDs for empty layers.
const DERIVE: &str = r#"
import gzip, hashlib, json, pathlib, sys
source, target = map(pathlib.Path, sys.argv[1:])
def read(descriptor):
    return (source / "blobs/sha256" / descriptor["digest"][7:]).read_bytes()
def write(path, data):
    (target / path).parent.mkdir(parents=True, exist_ok=True)
    (target / path).write_bytes(data)
def add(name, kind, descriptor, data):
    digest = hashlib.sha256(data).hexdigest()
    write(f"{name}/blobs/sha256/{digest}", data)
    write(f"v2/{name}/{kind}/sha256:{digest}", data)
    return {"mediaType": descriptor["mediaType"], "digest": f"sha256:{digest}", "size": len(data)}
[listed] = json.loads((source / "index.json").read_text())["manifests"]
for name in "whole", "named", "claimed":
    manifest = json.loads(read(listed))
    if name != "named":
        add(name, "blobs", manifest["config"], read(manifest["config"]))
        content = read if name == "whole" else lambda _: gzip.compress(bytes(1024), mtime=0)
        manifest["layers"] = [add(name, "blobs", layer, content(layer)) for layer in manifest["layers"]]
    data = json.dumps(manifest).encode()
    write(f"v2/{name}/manifests/v1", data)
    write(f"{name}/index.json", json.dumps({"schemaVersion": 2, "manifests": [add(name, "manifests", listed, data)]}).encode())
"#;

/// Writes a Dockerfile on `h1` and returns its directory.
fn context(cluster: &Cluster, dir: &str, dockerfile: &str) -> String {
    let path = cluster.lab.write("h1", &format!("{dir}/Dockerfile"), dockerfile);
    path.trim_end_matches("/Dockerfile").to_string()
}

/// Sends a request with the certificate of the agent on `h3`, and returns the printable part of the response with its headers.
fn request_as_node(cluster: &Cluster, options: &str, target: &str) -> String {
    let script = format!(
        "curl -sSki --http2 -m 30 --noproxy '*' --cert /var/lib/gantry/agent/identity/identity.pem {options} https://{target} \
         | tr -cd '[:print:]\\n'"
    );
    cluster.lab.exec("h3", &["sh", "-c", &script]).ok()
}

/// Requests a blob from `h2` without a grant.
fn fetch_as_node(cluster: &Cluster, digest: &str) -> String {
    // An uncompressed message of 73 bytes, with the 71 characters of the digest as field 1.
    let body = cluster.dir().join("request");
    fs::write(&body, [&[0, 0, 0, 0, 73, 10, 71][..], digest.as_bytes()].concat()).expect("the request can be written");
    let options = format!("-H 'content-type: application/grpc' --data-binary @{}", body.display());
    let target = format!("{}:7601/gantry.internal.v1.NodeAgent/GetBlob", Lab::address("h2"));
    request_as_node(cluster, &options, &target)
}

#[test]
fn a_built_image_is_private_until_it_is_shared() {
    let cluster = &start(2);
    let _ = admin(cluster, "cluster update --image-copies 1").ok();
    let alice = User::add(cluster, "alice", "--role edit -n team");
    let bob = User::add(cluster, "bob", "--role edit -n other");
    let _ = context(cluster, "team/api", "FROM busybox:1\nRUN echo canary > /canary\n");
    let text = format!("services:\n  api: {{ build: api, {SLEEPER}, deploy: {{ mode: global }} }}\n");
    let manifest = cluster.lab.write("h1", "team/compose.yaml", &text);
    let _ = alice.run(&format!("apply -f {manifest}")).ok();
    // One of the nodes has fetched the image for its replica.
    let _ = cluster.until_ready("api", 2);
    let service = alice.json("service inspect team/api").to_string();
    let digest = &service[service.find("sha256:").expect("the image is pinned")..][..71];
    let pinned = format!("busybox@{digest}");

    let apply = |image: &str| -> CommandOutput {
        let text = format!("services:\n  copy: {{ image: '{image}', pull_policy: never, {SLEEPER} }}\n");
        bob.run(&format!(
            "apply -f {}",
            cluster.lab.write("h1", "other/compose.yaml", &text)
        ))
    };
    let build = |user: &User<'_>, namespace: &str, image: &str| {
        let dir = context(cluster, "derived", &format!("FROM {image}\nRUN cat /canary\n"));
        user.run(&format!("build -t gantry.local/{namespace}/derived {dir}"))
    };
    let pinned_private = format!("gantry.local/team/team-api@{digest}");
    for image in [PRIVATE, &pinned] {
        assert_fails(apply(image), "is not shared with namespace other");
    }
    for image in [PRIVATE, &pinned_private] {
        assert_fails(build(&bob, "other", image), "or is private");
    }
    let _ = build(&alice, "team", PRIVATE).ok();
    let derived = "image rm gantry.local/team/derived";
    assert_fails(bob.run(derived), "permission denied");
    assert_fails(alice.run("image rm busybox:1"), "permission denied");
    assert_fails(alice.run(&format!("image rm {PRIVATE}")), "is used by service team/api");
    assert!(alice.run(derived).ok().contains("untagged gantry.local/team/derived"));
    assert_fails(alice.run(derived), "not found");
    let lists = |user: &User<'_>| user.json("image ls").to_string().contains(digest);
    assert!(lists(&alice) && !lists(&bob));

    let fetched = fetch_as_node(cluster, digest);
    assert!(
        fetched.contains("grpc-status: 7") && !fetched.contains("schemaVersion"),
        "{fetched}"
    );
    let pulled = request_as_node(
        cluster,
        "",
        &format!("{SERVER}/v2/gantry.local/team/team-api/manifests/latest"),
    );
    assert!(
        pulled.starts_with("HTTP/2 403") || pulled.starts_with("HTTP/2 401"),
        "{pulled}"
    );

    let _ = admin(cluster, &format!("image tag --node h2 {digest} shared:1")).ok();
    assert!(lists(&bob));
    let _ = build(&bob, "other", &pinned_private).ok();
    let _ = apply(&pinned).ok();
    let _ = cluster.until_ready("copy", 1);
    assert_eq!(bob.run("exec -n other copy -- cat /canary").ok(), "canary\n");
}

#[test]
fn naming_the_content_of_a_private_image_does_not_obtain_it() {
    let cluster = &start(1);
    let _ = admin(cluster, "cluster update --allow-address 127.0.0.1:8097").ok();
    let _ = admin(cluster, "node update h2 --label-add gantry.images.trusted=true").ok();
    let alice = User::add(cluster, "alice", "--role edit -n team");
    let bob = User::add(cluster, "bob", "--role edit -n other");
    let dir = context(cluster, "api", "FROM busybox:1\nRUN echo canary > /canary\n");
    let _ = alice.run(&format!("build -t {PRIVATE} {dir}")).ok();
    let saved = cluster.dir().join("saved").display().to_string();
    let served = cluster.dir().join("served").display().to_string();
    let _ = admin(cluster, &format!("image save --oci {PRIVATE} --to {saved}.tar")).ok();
    let derive = cluster.manifest("derive.py", DERIVE);
    let script = format!("mkdir {saved}; tar -xf {saved}.tar -C {saved}; /usr/bin/python3 {derive} {saved} {served}");
    let _ = cluster.lab.exec("h1", &["sh", "-ec", &script]).ok();
    let server = ["/usr/bin/python3", "-m", "http.server", "-d", &served, "8097"];
    let _ = cluster.lab.spawn("h2", "http.log", &server);
    until("the registry responds", || {
        let output = cluster.lab.exec("h2", &["curl", "-sS", "http://127.0.0.1:8097/"]);
        (output.code == 0).then_some(()).ok_or(output.err)
    });

    let dir = context(cluster, "copy", "FROM base\nRUN grep canary /canary\n");
    let build = |base: String| {
        bob.run(&format!(
            "build --build-context base={base} -t gantry.local/other/copy {dir}"
        ))
    };
    let from_registry = |name: &str| build(format!("docker-image://127.0.0.1:8097/{name}:v1"));
    let from_layout = |name: &str| build(format!("oci-layout://{served}/{name}"));
    let apply = |name: &str| {
        let text = format!(
            "services:\n  {name}: {{ image: '127.0.0.1:8097/{name}:v1', {SLEEPER}, deploy: {{ update_config: {{ monitor: 0s }} }} }}\n"
        );
        let manifest = cluster.lab.write("h1", "other/compose.yaml", &text);
        bob.run(&format!("apply --wait --timeout 60s -f {manifest}"))
    };
    assert_fails(from_registry("named"), "404");
    assert_fails(from_layout("named"), "not found");
    assert_fails(apply("named"), "404");
    assert_fails(from_registry("claimed"), "digest mismatch");
    assert_fails(from_layout("claimed"), "digest mismatch");

    // A namespace that has the content may use it.
    let _ = from_layout("whole").ok();
    let _ = apply("whole").ok();
    assert_eq!(bob.run("exec -n other whole -- cat /canary").ok(), "canary\n");
}

#[test]
fn a_cluster_wide_editor_cannot_change_the_tag_of_a_privileged_service() {
    let cluster = &start(1);
    let _ = admin(cluster, "namespace update ops --pod-security privileged").ok();
    let _ = deploy(cluster, "ops", "privileged: true");
    let carol = User::add(cluster, "carol", "--role edit");
    let dir = context(cluster, "changed", "FROM busybox:1\nENV MARKER=1\n");
    let _ = carol.run(&format!("build -t busybox:2 {dir}")).ok();
    assert_fails(
        carol.run(&format!("build -t busybox:1 {dir}")),
        "is used by service ops/web",
    );
    let _ = admin(cluster, &format!("build -t busybox:1 {dir}")).ok();
}

#[test]
fn an_editor_builds_from_an_image_layout() {
    let cluster = &start(1);
    let alice = User::add(cluster, "alice", "--role edit -n team");
    let layout = cluster.dir().join("layout").display().to_string();
    let _ = admin(cluster, &format!("image save --oci busybox:1 --to {layout}.tar")).ok();
    let _ = admin(cluster, "image rm busybox:1").ok();
    let script = format!("mkdir {layout} && tar -xf {layout}.tar -C {layout}");
    let _ = cluster.lab.exec("h1", &["sh", "-c", &script]).ok();
    let dir = context(cluster, "tool", "FROM base\nRUN echo built > /built\n");
    let _ = alice
        .run(&format!(
            "build --build-context base=oci-layout://{layout} -t gantry.local/team/tool {dir}"
        ))
        .ok();
}
