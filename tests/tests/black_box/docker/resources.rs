//! Images, volumes and networks through the Docker socket, with the docker CLI.

use gantry_tests::{Cluster, ClusterSpec, DockerCli, Lab, busybox_rootfs, until};

const SOCKET: &str = "/run/gantry/docker.sock";

/// Starts a cluster whose hosts all run an agent with the socket.
fn start(hosts: usize) -> Cluster {
    let shape = ClusterSpec {
        servers: 1,
        agents: 0,
        lease_s: 10,
    };
    let cluster = Cluster::start_on(Lab::up(hosts), shape);
    for index in 1..=hosts {
        cluster.start_agent_with(&format!("h{index}"), &["--docker-socket"]);
    }
    cluster.until_nodes_ready(hosts);
    cluster
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command whose arguments have no spaces, and returns its output.
fn ok(docker: &DockerCli<'_>, line: &str) -> String {
    docker.run(&words(line)).ok().trim().to_string()
}

fn assert_fails(docker: &DockerCli<'_>, line: &str, reason: &str) {
    let output = docker.run(&words(line));
    assert!(output.code != 0 && output.err.contains(reason), "{line}: {output:?}");
}

#[test]
fn images_keep_their_id_and_a_prune_spares_the_cluster() {
    let cluster = start(1);
    let Some(docker) = DockerCli::new(&cluster.lab, "h1", SOCKET) else {
        return;
    };
    let rootfs = busybox_rootfs(cluster.dir());
    let base = ok(&docker, &format!("import {} base:1", rootfs.display()));
    ok(&docker, &format!("run --name writer {base} touch /written"));
    assert_eq!(ok(&docker, "inspect --format {{.Image}} writer"), base);
    assert_fails(&docker, "rmi base:1", "is used by container writer");
    let id = ok(&docker, "commit writer localhost:7600/app:1");
    assert_eq!(ok(&docker, "images --no-trunc --quiet localhost:7600/*"), id);
    assert_eq!(ok(&docker, "history --quiet localhost:7600/app:1").lines().count(), 2);

    let archive = cluster.dir().join("app.tar");
    ok(
        &docker,
        &format!("save --output {} localhost:7600/app", archive.display()),
    );
    assert!(ok(&docker, "rmi localhost:7600/app:1").ends_with(&format!("Deleted: {id}")));
    assert_eq!(
        ok(&docker, &format!("load --input {}", archive.display())),
        "Loaded image: localhost:7600/app:1"
    );

    let token = cluster.gantry(&words("registry token create ci --push")).ok();
    assert_fails(
        &docker,
        "login --username ci --password wrong localhost:7600",
        "localhost:7600",
    );
    ok(
        &docker,
        &format!("login --username ci --password {} localhost:7600", token.trim()),
    );
    assert!(ok(&docker, "push localhost:7600/app:1").contains("1: digest: sha256:"));
    ok(&docker, "rmi localhost:7600/app:1");
    assert!(ok(&docker, "pull localhost:7600/app:1").contains("Downloaded newer image"));
    assert_eq!(ok(&docker, "image inspect --format {{.Id}} localhost:7600/app:1"), id);
    assert_fails(&docker, "pull localhost:7600/app:2", "not found");

    let manifest = "name: shop\nservices:\n  db:\n    image: app:1\n    command: [touch, /data/kept]\n    volumes: [data:/data]\n    \
        deploy: {mode: replicated-job}\nvolumes:\n  data:\n";
    let _ = cluster
        .gantry(&["apply", "--wait", "-f", &cluster.manifest("shop.yaml", manifest)])
        .ok();
    until("the job has written its volume", || {
        let output = docker.run(&words("run --rm --volume shop_data:/data base:1 ls /data/kept"));
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    ok(&docker, "run --rm --volume scratch:/data base:1 touch /data/gone");
    assert_fails(&docker, "volume rm --force shop_data", "has data of a service");
    assert!(ok(&docker, "system df --verbose").contains("scratch"));
    ok(&docker, "volume prune --force");
    ok(&docker, "volume prune --all --force --filter label=absent");
    assert_eq!(ok(&docker, "run --rm --volume scratch:/data base:1 ls /data"), "gone");
    ok(&docker, "volume prune --all --force");
    assert_eq!(ok(&docker, "run --rm --volume scratch:/data base:1 ls /data"), "");
    ok(&docker, "system prune --all --volumes --force");
    assert_fails(&docker, &format!("rmi --force {id}"), "conflict");
    assert_fails(&docker, "image inspect base:1", "No such image");
    assert_eq!(ok(&docker, "run --rm --volume shop_data:/data app:1 ls /data"), "kept");
}

#[test]
fn two_nodes_run_the_same_project_on_networks_of_their_own() {
    let cluster = start(2);
    let Some(first) = DockerCli::new(&cluster.lab, "h1", SOCKET) else {
        return;
    };
    let Some(second) = DockerCli::new(&cluster.lab, "h2", SOCKET) else {
        return;
    };
    cluster.import_busybox(&["busybox"]);
    let _ = cluster.gantry(&words("network create shared")).ok();
    let manifest = "name: my_proj\nservices:\n  web:\n    image: busybox\n    pull_policy: never\n    stop_signal: SIGKILL\n    \
        command: [sleep, '600']\n    volumes: [/state]\n";
    let compose = format!("compose --file {}", cluster.manifest("compose.yaml", manifest));
    for docker in [&first, &second] {
        ok(docker, "run --rm busybox true");
        ok(docker, &format!("{compose} up --detach"));
    }
    let address = |docker: &DockerCli<'_>| {
        ok(
            docker,
            "inspect --format {{.NetworkSettings.Networks.my_proj_default.IPAddress}} my_proj-web-1",
        )
    };
    let ping = |target: &str| format!("run --rm --network my_proj_default busybox ping -c 1 -W 5 {target}");
    assert!(ok(&second, &ping("web")).contains(&address(&second)));
    assert_ne!(
        second.run(&words(&ping(&address(&first)).replace("-W 5", "-W 1"))).code,
        0
    );

    ok(&first, "exec my_proj-web-1 touch /state/kept");
    ok(&first, &format!("{compose} up --detach --force-recreate"));
    assert_eq!(ok(&first, "exec my_proj-web-1 ls /state"), "kept");

    let id = ok(&first, "network create --subnet 172.28.0.0/24 back");
    ok(
        &first,
        &format!("network connect --ip 172.28.0.9 --alias db {} my_proj-web-1", &id[..12]),
    );
    let options = "--detach --name assigned --network back --mac-address 02:00:00:00:00:02";
    ok(&first, &format!("run {options} busybox sleep 600"));
    cluster.process("agent", "h1").kill();
    cluster.start_agent_with("h1", &["--docker-socket"]);
    until("the restarted agent has its networks", || {
        let output = first.run(&words(&format!("run --rm --network {id} busybox ping -c 1 db")));
        (output.code == 0 && output.out.contains("172.28.0.9"))
            .then_some(())
            .ok_or(output.err)
    });
    let client = "run --rm --network back busybox";
    assert!(ok(&first, &format!("{client} ping -c 1 -W 5 assigned")).contains("from 172.28.0.2:"));
    assert_ne!(ok(&first, &format!("{client} hostname -i")), "172.28.0.2");
    ok(&first, "rm --force assigned");
    assert_fails(&first, "network rm back", "has active endpoints: my_proj-web-1");
    ok(&first, "network disconnect back my_proj-web-1");
    assert_eq!(ok(&first, "network prune --force"), "Deleted Networks:\nback");
    assert_fails(
        &first,
        "run --rm --network back busybox true",
        "network back: not found",
    );
    assert_fails(&second, "network rm shared", "belongs to the cluster");

    ok(&second, &format!("{compose} down"));
    assert_eq!(
        ok(&second, "network ls --filter type=custom --format {{.Name}}"),
        "shared"
    );
    ok(&first, &ping("web"));

    ok(&first, "network create reused");
    ok(&first, "create --name stale --network reused busybox true");
    ok(&first, "network rm reused");
    let _ = cluster.gantry(&words("network create reused")).ok();
    assert_fails(&first, "start stale", "has been removed");
}
