//! `pre_start`, `volumes_from`, shared namespaces and image mounts, with real containers.

use gantry_tests::{Cluster, ClusterSpec, busybox_rootfs, until};

const BASE: &str = "x-base: &base {image: 'busybox:v1', command: [sleep, '100000'], stop_grace_period: 0s}";

fn start() -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

fn manifest(cluster: &Cluster, services: &str) -> String {
    cluster.manifest("shop.yaml", &format!("name: shop\n{BASE}\nservices:\n{services}"))
}

/// Runs a shell line in the first replica of a service, once that is ready.
fn shell(cluster: &Cluster, service: &str, line: &str) -> String {
    let _ = cluster.until_ready(service, 1);
    let output = cluster.gantry(&["exec", service, "--", "sh", "-c", line]);
    output.ok().trim().to_string()
}

const SHARING: &str = r#"
  app:
    <<: *base
    image: declared:v1
    container_name: the-app
    command: [sleep, "424242"]
    environment: { A: service, B: service }
    working_dir: /tmp
    volumes: [/anonymous, "named:/named", "fixed:/fixed:ro"]
    pre_start:
      - image: busybox:v1
        command: [sh, -c, "chown 1000 /anonymous; echo $$A $$B > /www/first; echo first > /named/order"]
        environment: { B: hook }
      - command: [sh, -c, "echo second >> /named/order"]
      - command: [sh, -c, "echo $$PWD > /fixed/file"]
        volumes: ["fixed:/fixed"]
  reader:
    <<: *base
    volumes_from: ["app:ro"]
  debugger:
    <<: *base
    pid: service:app
    ipc: container:the-app
  listener:
    <<: *base
    ipc: service:app
  once:
    <<: *base
    command: [sh, -c, "echo left > /kept/file"]
    volumes: [/kept]
  heir:
    <<: *base
    volumes_from: [once]
    depends_on: { once: { condition: service_completed_successfully } }
  mounter:
    <<: *base
    volumes:
      - { type: image, source: "assets:v1", target: /whole }
      - { type: image, source: "assets:v1", target: /part, image: { subpath: bin } }
  guest:
    <<: *base
    network_mode: container:outsider
    volumes_from: ["container:outsider"]
    deploy: { placement: { constraints: ["node.hostname==NODE"] } }
volumes: { named: , fixed: }
"#;

#[test]
fn containers_share_volumes_and_namespaces_and_mount_images() {
    let cluster = &start();
    let tar = busybox_rootfs(cluster.dir()).to_string_lossy().into_owned();
    for (image, change) in [("declared:v1", "VOLUME /www"), ("assets:v1", "ENV ASSETS=1")] {
        let _ = cluster
            .gantry(&["image", "import", &tar, image, "--change", change])
            .ok();
    }
    let node = &cluster.agents()[1];
    let script = "echo outside > /private/file; exec httpd -f -p 127.0.0.1:81 -h /private";
    let run = [
        "run",
        "-d",
        "--name",
        "outsider",
        "-v",
        "/private",
        "busybox:v1",
        "sh",
        "-c",
        script,
    ];
    let _ = cluster.gantry_on(node, &run).ok();
    let path = manifest(cluster, &SHARING.replace("NODE", node));
    let _ = cluster.gantry(&["apply", "-f", &path]).ok();

    let seen = "cat /www/first /named/order; stat -c %u /anonymous";
    assert_eq!(shell(cluster, "app", seen), "service hook\nfirst\nsecond\n1000");
    assert_eq!(shell(cluster, "app", "touch /fixed/other || cat /fixed/file"), "/tmp");
    let _ = shell(
        cluster,
        "app",
        "echo later > /anonymous/file; echo shared > /dev/shm/file",
    );
    assert_eq!(shell(cluster, "reader", seen), "service hook\nfirst\nsecond\n1000");
    let writes = "for dir in /www /named /anonymous; do touch $dir/x && echo $dir; done; cat /anonymous/file";
    assert_eq!(shell(cluster, "reader", writes), "later");
    let peer = "cat /dev/shm/file; tr '\\0' ' ' < /proc/1/cmdline";
    assert_eq!(shell(cluster, "debugger", peer), "shared\nsleep 424242");
    assert_eq!(shell(cluster, "heir", "cat /kept/file"), "left");
    let joined = "cat /private/file; wget -qO- 127.0.0.1:81/file";
    assert_eq!(shell(cluster, "guest", joined), "outside\noutside");

    let mounted = "touch /whole/x || ls /whole/bin/sh /part/sh";
    assert_eq!(shell(cluster, "mounter", mounted), "/part/sh\n/whole/bin/sh");
    let refused = cluster.gantry(&["image", "rm", "assets:v1"]).fails_with(1);
    assert!(refused.contains("mounter"), "{refused}");

    // Both users follow the replica that replaces their source.
    let update = ["service", "update", "app", "--env=A=new", "--env=B=new"];
    let _ = cluster.gantry(&update).ok();
    for (service, line, expected) in [
        ("app", "cat /www/first && echo $A > /dev/shm/file", "new hook"),
        ("debugger", "cat /dev/shm/file", "new"),
        ("listener", "cat /dev/shm/file", "new"),
    ] {
        until(&format!("{service} prints '{expected}'"), || {
            let output = cluster.gantry(&["exec", service, "--", "sh", "-c", line]);
            if output.code == 0 && output.out.trim() == expected {
                Ok(())
            } else {
                Err(output.out + &output.err)
            }
        });
    }

    let home = cluster.host_of(&cluster.until_ready("heir", 1)[0]);
    let _ = cluster.gantry(&["delete", "-n", "shop", "--volumes", "once"]).ok();
    let _ = cluster.gantry_on(&home, &["volume", "prune", "-f"]).ok();
    assert_eq!(shell(cluster, "heir", "cat /kept/file"), "left");
}
