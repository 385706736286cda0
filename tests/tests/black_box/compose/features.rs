//! `pre_start`, `volumes_from`, shared namespaces, image mounts and the Docker socket, with real containers.

use std::os::unix::net::UnixListener;
use std::path::Path;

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
    volumes: [/anonymous, "named:/named"]
    pre_start:
      - image: busybox:v1
        command: [sh, -c, "chown 1000 /anonymous; echo $$A $$B > /www/first; echo first > /named/order"]
        environment: { B: hook }
      - command: [sh, -c, "echo second >> /named/order"]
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
volumes: { named: }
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

#[test]
fn the_docker_socket_is_mounted_only_where_it_exists_and_never_created() {
    const SOCKET: &str = "/var/run/docker.sock";
    if Path::new(SOCKET).exists() {
        println!("SKIP: this machine has a Docker socket, which all hosts would see");
        return;
    }
    let cluster = &start();
    let service = format!("  proxy: {{<<: *base, scale: 2, volumes: ['{SOCKET}:{SOCKET}']}}\n");
    let path = manifest(cluster, &service);
    let checked = cluster.gantry(&["check", "-f", &path]);
    assert!(
        checked.err.contains("only on a node that has a Docker socket"),
        "{}",
        checked.err
    );
    let _ = checked.ok();
    for command in ["plan", "apply"] {
        let error = cluster.gantry(&[command, "-f", &path]).fails_with(1);
        for part in ["no node has a Docker socket", "shop.yaml:4:", "x-gantry.ingress"] {
            assert!(error.contains(part), "{error}");
        }
    }

    // Hosts share the machine's /run, so this one gets its own.
    let node = &cluster.agents()[1];
    let private = "for name in gantry gantry-lab netns; do mkdir -p /srv/run/$name; mount --rbind /run/$name /srv/run/$name; done; \
                   mount --rbind /srv/run /run";
    let _ = cluster.lab.exec(node, &["sh", "-ec", private]).ok();
    let socket = cluster.lab.srv(node, "run/docker.sock");
    let volume = format!("{SOCKET}:{SOCKET}");
    let error = cluster
        .gantry_on(node, &["run", "--rm", "-v", &volume, "busybox:v1", "true"])
        .fails_with(125);
    assert!(error.contains("has no Docker socket") && !socket.exists(), "{error}");

    let _listener = UnixListener::bind(&socket).expect("a free path");
    until("the node to report its socket", || {
        let output = cluster.gantry(&["apply", "-f", &path]);
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
    for replica in cluster.until_ready("proxy", 2) {
        assert_eq!(cluster.host_of(&replica), *node);
    }
}
