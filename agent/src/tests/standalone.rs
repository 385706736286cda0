//! Real standalone containers, driven over the agent's local socket. Requires root.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::container::{Container, ContainerStats, ContainerStatus, NetworkMode, RunSpec};
use gantry_model::object::LocalImage;
use gantry_model::spec::{ImageMount, PortMode, PortSpec, Protocol};
use gantry_model::version::ClusterVersion;
use gantry_proto::Convert;
use gantry_proto::api::engine_client::EngineClient;
use gantry_proto::api::wait_container_request::Until;
use gantry_proto::api::{
    self, AttachInput, AttachStart, CommitContainerRequest, ContainerRequest, CopyFromRequest, CopyToInput,
    CopyToStart, CreateContainerRequest, Empty, ListContainersRequest, LogsRequest, RemoveContainerRequest,
    StatsContainersRequest, StopContainerRequest, WaitContainerRequest, attach_input, attach_output, copy_to_input,
};
use gantry_proto::internal::agent_message::Message;
use gantry_rpc::WithLimits;
use tonic::transport::{Channel, Endpoint};

use super::real::{Host, isolated};
use crate::engine::testing::run_spec;
use crate::testing::{DEADLINE, until};

pub(super) fn engine(host: &Host) -> EngineClient<Channel> {
    let socket = host.dir.path().join("run/agent.sock");
    let endpoint = Endpoint::from_shared(format!("unix:{}", socket.display())).expect("a path");
    EngineClient::new(endpoint.connect_lazy()).with_limits()
}

fn spec(name: &str, command: &[&str]) -> RunSpec {
    let mut spec = run_spec(name);
    spec.container.image = "busybox:test".into();
    spec.container.command = Some(command.iter().map(ToString::to_string).collect());
    spec
}

fn encoded(spec: &RunSpec) -> api::RunSpec {
    spec.to_proto()
}

fn container(message: &api::StandaloneContainer) -> Container {
    Container::from_proto(message.clone()).expect("a container")
}

fn named(name: &str) -> ContainerRequest {
    ContainerRequest {
        container: name.to_string(),
    }
}

/// Creates and starts a container.
async fn run(client: &mut EngineClient<Channel>, spec: &RunSpec) -> Container {
    let request = CreateContainerRequest {
        spec: Some(encoded(spec)),
        start: true,
        ..CreateContainerRequest::default()
    };
    container(client.create_container(request).await.expect("created").get_ref())
}

async fn inspect(client: &mut EngineClient<Channel>, name: &str) -> Container {
    container(
        client
            .inspect_container(named(name))
            .await
            .expect("the container exists")
            .get_ref(),
    )
}

/// Runs a container attached, and returns its stdout, stderr and exit status.
async fn attached(client: &mut EngineClient<Channel>, spec: &RunSpec, stdin: &[u8]) -> (String, String, i32) {
    let start = AttachStart {
        run: Some(encoded(spec)),
        stdin: !stdin.is_empty(),
        stdout: true,
        stderr: true,
        ..AttachStart::default()
    };
    let inputs = [
        attach_input::Input::Start(start),
        attach_input::Input::Stdin(stdin.to_vec().into()),
        attach_input::Input::StdinClosed(true),
    ];
    let inputs = inputs.map(|input| AttachInput { input: Some(input) });
    let mut stream = client
        .attach(tokio_stream::iter(inputs))
        .await
        .expect("it runs")
        .into_inner();
    let mut out = Vec::new();
    let mut err = Vec::new();
    let mut code = None;
    while let Some(message) = stream.message().await.expect("readable") {
        match message.output {
            Some(attach_output::Output::Stdout(data)) => out.extend_from_slice(&data),
            Some(attach_output::Output::Stderr(data)) => err.extend_from_slice(&data),
            Some(attach_output::Output::ExitCode(status)) => code = Some(status),
            Some(attach_output::Output::Container(_) | attach_output::Output::Progress(_)) | None => {}
        }
    }
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (text(out), text(err), code.expect("the exit code comes last"))
}

async fn names(client: &mut EngineClient<Channel>) -> Vec<String> {
    let request = ListContainersRequest {
        sizes: false,
        all: true,
        ..ListContainersRequest::default()
    };
    let listed = client.list_containers(request).await.expect("listed").into_inner();
    listed.items.iter().map(|document| container(document).name).collect()
}

async fn remove(client: &mut EngineClient<Channel>, name: &str) {
    let request = RemoveContainerRequest {
        container: name.to_string(),
        force: true,
        volumes: true,
    };
    client.remove_container(request).await.expect("removed");
}

/// Lists the host resources that containers could leak.
fn resources(host: &Host) -> BTreeSet<String> {
    let mut resources = BTreeSet::new();
    let mut add = |dir: &Path| {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        resources.extend(entries.map(|entry| entry.path().display().to_string()));
    };
    add(&host.data_dir().join("containers"));
    add(&host.dir.path().join("run/netns-local"));
    for hierarchy in std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
        let group = hierarchy.path().join(&host.cgroup_parent);
        let entries = std::fs::read_dir(&group).into_iter().flatten().flatten();
        let groups = entries.filter(|entry| {
            entry.path().is_dir() && entry.file_name() != crate::host::confinement::ProcessGroup::DNS.name
        });
        resources.extend(groups.map(|entry| entry.path().display().to_string()));
    }
    resources
}

#[test]
fn attached_run_returns_output_and_status_and_leaks_nothing() {
    isolated(|| async {
        let host = Host::new("attach").await;
        let agent = host.start();
        host.with_image().await;
        let mut client = engine(&host);
        let once = |command: &[&str]| RunSpec {
            auto_remove: true,
            ..spec("once", command)
        };
        // The first run creates the shared resources.
        attached(&mut client, &once(&["true"]), b"").await;
        until("the first container is cleaned up", || {
            resources(&host)
                .iter()
                .all(|resource| !resource.contains("containers/"))
        })
        .await;
        let before = resources(&host);
        let script = "echo out; echo err >&2; id -u; exit 7";
        let (out, err, code) = attached(&mut client, &once(&["sh", "-c", script]), b"").await;
        assert_eq!((out.as_str(), err.as_str(), code), ("out\n0\n", "err\n", 7));
        let mut piped = once(&["cat"]);
        piped.container.stdin_open = true;
        assert_eq!(
            attached(&mut client, &piped, b"over stdin").await,
            ("over stdin".into(), String::new(), 0)
        );
        let (_, err, code) = attached(&mut client, &once(&["/no/such"]), b"").await;
        assert!(code == 127 && err.contains("/no/such"), "{code} {err}");
        let (_, err, code) = attached(&mut client, &once(&["/data"]), b"").await;
        assert_eq!(code, 126, "{err}");
        let (_, _, code) = attached(&mut client, &once(&["sh", "-c", "sleep 9 & kill -9 $!; wait $!"]), b"").await;
        assert_eq!(code, 137);
        for _ in 0..30 {
            assert_eq!(attached(&mut client, &once(&["true"]), b"").await.2, 0);
        }
        until("nothing is left", || resources(&host) == before).await;
        assert_eq!(names(&mut client).await, [] as [String; 0]);
        agent.stop().await;
    });
}

fn fetch(port: u16) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(20))).ok()?;
    stream.write_all(b"GET /page HTTP/1.0\r\n\r\n").ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    Some(text)
}

#[test]
fn a_container_serves_a_port_and_the_next_agent_adopts_it() {
    isolated(|| async {
        let host = Host::new("adopt").await;
        let agent = host.start();
        host.with_image().await;
        let mut client = engine(&host);
        let script = "echo hello > /tmp/page; echo serving; exec httpd -f -p 80 -h /tmp";
        let mut web = spec("web", &["sh", "-c", script]);
        web.ports.push(PortSpec {
            target: 80,
            published: Some(18_080),
            published_last: None,
            protocol: Protocol::Tcp,
            mode: PortMode::Host,
            host_ip: None,
            interface: None,
            name: None,
        });
        let started = run(&mut client, &web).await;
        assert_eq!(started.state.status, ContainerStatus::Running);
        until("it serves", || fetch(18_080).is_some_and(|text| text.contains("hello"))).await;

        let address = started.address.expect("on the local network");
        let other = RunSpec {
            auto_remove: true,
            ..spec("other", &["wget", "-q", "-O", "-", &format!("http://{address}/page")])
        };
        assert_eq!(
            attached(&mut client, &other, b"").await.0,
            "hello\n",
            "containers reach each other"
        );
        let shared = RunSpec {
            auto_remove: true,
            network: NetworkMode::Container("web".into()),
            ..spec("shared", &["wget", "-q", "-O", "-", "http://127.0.0.1/page"])
        };
        assert_eq!(
            attached(&mut client, &shared, b"").await.0,
            "hello\n",
            "a container can share another's network"
        );
        let clash = RunSpec {
            name: Some("clash".into()),
            ..web.clone()
        };
        let request = CreateContainerRequest {
            spec: Some(encoded(&clash)),
            ..CreateContainerRequest::default()
        };
        client.create_container(request).await.expect("created");
        let refused = client
            .start_container(named("clash"))
            .await
            .expect_err("the port is taken");
        assert!(refused.message().contains("container web"), "{refused:?}");

        agent.stop().await;
        assert!(
            fetch(18_080).is_some_and(|text| text.contains("hello")),
            "it serves without an agent"
        );
        let agent = host.start();
        let socket = host.dir.path().join("run/agent.sock");
        let connect = || std::os::unix::net::UnixStream::connect(&socket);
        until("the agent listens", || connect().is_ok()).await;
        let mut client = engine(&host);
        let adopted = inspect(&mut client, "web").await;
        assert_eq!(
            (adopted.state.pid, adopted.address),
            (started.state.pid, started.address)
        );
        assert!(
            fetch(18_080).is_some_and(|text| text.contains("hello")),
            "it serves with the next agent"
        );
        let request = StopContainerRequest {
            container: "web".into(),
            grace_ms: Some(0),
            ..StopContainerRequest::default()
        };
        let stopped = container(client.stop_container(request).await.expect("stopped").get_ref());
        assert_eq!(
            (stopped.state.status, stopped.state.exit_code),
            (ContainerStatus::Exited, Some(137))
        );
        assert!(fetch(18_080).is_none(), "the port is closed");
        let again = client.start_container(named("web")).await.expect("restarted");
        assert_eq!(container(again.get_ref()).state.status, ContainerStatus::Running);
        until("it serves again with its files intact", || {
            fetch(18_080).is_some_and(|text| text.contains("hello"))
        })
        .await;
        for name in ["web", "clash"] {
            remove(&mut client, name).await;
        }
        agent.stop().await;
    });
}

async fn copy_out(client: &mut EngineClient<Channel>, name: &str, path: &str) -> Vec<u8> {
    let request = CopyFromRequest {
        container: name.to_string(),
        path: path.to_string(),
        ..Default::default()
    };
    let mut stream = client.copy_from(request).await.expect("the path exists").into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = stream.message().await.expect("readable") {
        bytes.extend_from_slice(&chunk.data);
    }
    bytes
}

async fn copy_in(client: &mut EngineClient<Channel>, name: &str, dir: &str, tar: Vec<u8>) {
    let start = CopyToStart {
        container: name.into(),
        path: dir.into(),
        ..Default::default()
    };
    let inputs = [
        copy_to_input::Input::Start(start),
        copy_to_input::Input::Data(tar.into()),
    ];
    let inputs = inputs.map(|input| CopyToInput { input: Some(input) });
    client.copy_to(tokio_stream::iter(inputs)).await.expect("copied");
}

async fn changed_paths(client: &mut EngineClient<Channel>, name: &str) -> Vec<String> {
    let changes = client.diff_container(named(name)).await.expect("compared").into_inner();
    changes.items.into_iter().map(|change| change.path).collect()
}

#[test]
fn files_of_a_never_started_container_are_accessible() {
    isolated(|| async {
        let host = Host::new("unstarted").await;
        let agent = host.start();
        host.with_image().await;
        let mut client = engine(&host);
        let request = CreateContainerRequest {
            spec: Some(encoded(&spec("fresh", &["cat", "/tmp/from-image"]))),
            ..CreateContainerRequest::default()
        };
        client.create_container(request).await.expect("created");
        assert_eq!(changed_paths(&mut client, "fresh").await, [""; 0]);
        let tar = copy_out(&mut client, "fresh", "/data/from-image").await;
        copy_in(&mut client, "fresh", "/tmp", tar).await;
        let changed = changed_paths(&mut client, "fresh").await;
        assert!(changed.iter().any(|path| path == "/tmp/from-image"), "{changed:?}");
        let mut whole = client
            .export_container(named("fresh"))
            .await
            .expect("exported")
            .into_inner();
        assert!(whole.message().await.expect("readable").is_some());
        drop(whole);
        client.start_container(named("fresh")).await.expect("started");
        let waiting = WaitContainerRequest {
            container: "fresh".into(),
            until: Until::NotRunning.into(),
        };
        let mut waiting = client.wait_container(waiting).await.expect("watched").into_inner();
        let code = waiting.message().await.expect("it exits").expect("a reply").exit_code;
        assert_eq!(code, 0, "the file copied in before the first start is present");
        remove(&mut client, "fresh").await;
        agent.stop().await;
    });
}

#[test]
fn copy_diff_top_stats_pause_and_commit_work() {
    isolated(|| async {
        let host = Host::new("look").await;
        let agent = host.start();
        let (mut node, _) = host.with_image().await;
        let mut client = engine(&host);
        let web = spec(
            "web",
            &[
                "sh",
                "-c",
                "echo made > /tmp/made; rm /data/from-image; echo ready; exec sleep 600",
            ],
        );
        let started = run(&mut client, &web).await;
        let request = LogsRequest {
            replica: "web".into(),
            tail: -1,
            follow: true,
            ..LogsRequest::default()
        };
        let mut log = node.logs(request).await.expect("a log").into_inner();
        let first = log.message().await.expect("readable").expect("a line");
        assert_eq!((&first.line[..], first.replica.as_str()), (&b"ready"[..], "web"));

        let tar = copy_out(&mut client, "web", "/tmp/made").await;
        copy_in(&mut client, "web", "/data", tar).await;
        let paths = changed_paths(&mut client, "web").await;
        for path in ["/tmp/made", "/data/from-image", "/data/made"] {
            assert!(paths.iter().any(|changed| changed == path), "{path} in {paths:?}");
        }
        let missing = CopyFromRequest {
            container: "web".into(),
            path: "/nowhere".into(),
            ..Default::default()
        };
        assert_eq!(
            client.copy_from(missing).await.expect_err("missing").code(),
            tonic::Code::NotFound
        );

        // The process runs the runtime's binary before it executes the command.
        let listing = async {
            loop {
                let top = client
                    .top_container(gantry_proto::api::TopContainerRequest {
                        container: "web".to_string(),
                        options: Vec::new(),
                    })
                    .await
                    .expect("it runs")
                    .into_inner();
                if top
                    .processes
                    .iter()
                    .any(|process| process.fields[7].contains("sleep 600"))
                {
                    break;
                }
            }
        };
        tokio::time::timeout(DEADLINE, listing)
            .await
            .expect("the command is listed");
        let request = StatsContainersRequest {
            containers: vec!["web".into()],
            ..Default::default()
        };
        let mut stats = client.stats_containers(request).await.expect("it runs").into_inner();
        let stats = stats.message().await.expect("readable").expect("one response");
        let stats = ContainerStats::from_proto(stats.items[0].clone()).expect("stats");
        assert!(
            stats.pids >= 1 && stats.memory_usage > 0 && stats.memory_limit > 0,
            "{stats:?}"
        );

        let frozen = client.pause_container(named("web")).await.expect("frozen");
        assert_eq!(container(frozen.get_ref()).state.status, ContainerStatus::Paused);
        client.unpause_container(named("web")).await.expect("thawed");

        let request = CommitContainerRequest {
            container: "web".into(),
            reference: "web:snapshot".into(),
            changes: vec![r#"CMD ["cat", "/data/made"]"#.into()],
            pause: true,
            ..CommitContainerRequest::default()
        };
        client.commit_container(request).await.expect("committed");
        let mut snapshot = spec("snapshot", &[]);
        snapshot.container.image = "web:snapshot".into();
        snapshot.container.command = None;
        snapshot.auto_remove = true;
        assert_eq!(attached(&mut client, &snapshot, b"").await.0, "made\n");
        let images = client.list_images(Empty {}).await.expect("listed").into_inner();
        let images: Vec<LocalImage> = images
            .items
            .iter()
            .map(|image| LocalImage::from_proto(image.clone()).expect("an image"))
            .collect();
        assert_eq!(images.len(), 2);
        assert!(images.iter().any(|image| image.users == 1), "{images:?}");

        let waiting = WaitContainerRequest {
            container: started.id.to_string(),
            until: Until::NextExit.into(),
        };
        let mut waiting = client.wait_container(waiting).await.expect("watched").into_inner();
        remove(&mut client, "web").await;
        let code = waiting.message().await.expect("it exited").expect("a reply").exit_code;
        assert_eq!(code, 137);
        assert!(
            log.message().await.expect("readable").is_none(),
            "the log stream closes on removal"
        );
        agent.stop().await;
    });
}

/// A benchmark that prints its result and asserts no timing. Run it with `--ignored --nocapture` on an idle machine.
#[test]
#[ignore = "benchmark"]
fn measure_an_attached_run() {
    isolated(|| async {
        let host = Host::new("measure").await;
        let agent = host.start();
        host.with_image().await;
        let mut client = engine(&host);
        let mut times = Vec::new();
        for round in 0..60 {
            let once = RunSpec {
                auto_remove: true,
                name: None,
                ..spec("x", &["true"])
            };
            let start = System.monotonic();
            assert_eq!(attached(&mut client, &once, b"").await.2, 0);
            if round >= 10 {
                times.push((System.monotonic() - start).0);
            }
        }
        times.sort_unstable();
        println!("attached runs: median {} ms, p90 {} ms", times[25], times[45]);
        agent.stop().await;
    });
}

#[test]
fn an_image_is_mounted_only_once_the_node_cannot_go_back_to_an_agent_that_would_ignore_it() {
    isolated(|| async {
        let host = Host::new("image-mount").await;
        host.server.state().cluster_version = ClusterVersion::OLDEST.0;
        let agent = host.start();
        host.with_image().await;
        let mut reader = spec("reader", &["sh", "-c", "echo /image/bin/busy*"]);
        reader.auto_remove = true;
        reader.container.image_mounts.push(ImageMount {
            image: "busybox:test".into(),
            image_digest: None,
            target: "/image".into(),
            subpath: None,
        });
        let request = CreateContainerRequest {
            spec: Some(encoded(&reader)),
            ..CreateContainerRequest::default()
        };
        let refusal = engine(&host).create_container(request).await.expect_err("refused");
        assert!(refusal.message().contains("from cluster version 16"), "{refusal:?}");
        assert_eq!(names(&mut engine(&host)).await, [""; 0]);

        agent.stop().await;
        let sessions = host.server.state().sessions;
        host.server.state().cluster_version = ClusterVersion::LATEST.0;
        let agent = host.start();
        until("the agent has accepted a new session", || {
            let state = host.server.state();
            let mut received = state.received.iter();
            received.any(|(session, message)| *session > sessions && matches!(message, Message::Heartbeat(_)))
        })
        .await;
        let (out, _, code) = attached(&mut engine(&host), &reader, b"").await;
        assert_eq!((out.as_str(), code), ("/image/bin/busybox\n", 0));
        agent.stop().await;
    });
}
