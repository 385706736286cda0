//! The volumes and variables of a pod in a real container.

use gantry_model::assignment::AssignmentKey;
use serde_json::{from_value, json};

use super::*;

fn pod() -> ReplicaAssignment {
    let mut item = shell(1, SERVE);
    let template = &mut Arc::make_mut(&mut item.spec).template;
    let secret = json!({"kind": "secret", "name": "key"});
    let projection = json!({"files": [{"mode": 0o400, "source": {"all_keys": secret}}]});
    let volumes = json!([{"name": "key", "memory": true, "projection": projection}, {"name": "scratch"}]);
    let mounts = json!([
        {"volume": "key", "target": "/etc/key", "read_only": true},
        {"volume": "key", "target": "/etc/key/fixed", "read_only": true, "subpath": "content"},
        {"volume": "scratch", "target": "/scratch"},
    ]);
    template.identity = from_value(json!({"naming": {"fixed": "app"}})).expect("a valid identity");
    template.fs_group = Some(7);
    template.volumes = from_value(volumes).expect("volumes");
    let first = template.first_mut();
    first.name = "main".parse().expect("a name");
    first.shared_mounts = from_value(mounts).expect("valid mounts");
    first.spec.env_from = from_value(json!([{"source": secret}])).expect("valid sources");
    first.spec.user = from_value(json!({"user": "1000"})).expect("a user");
    *first.spec.group_add = vec!["7".to_string()];
    item
}

#[test]
fn next_agent_updates_a_projected_volume_but_not_subpaths_or_variables() {
    const READ: &str = "echo $content; cat /etc/key/content /etc/key/fixed";
    isolated(|| async {
        let host = Host::new("pod").await;
        let agent = host.start();
        let (mut client, _) = host.with_image().await;
        let item = Assignment::Replica(pod());
        let secret = |id, content| data(id, DataKind::Secret, "key", content);
        host.server.send(vec![item.clone(), secret(1, "old")], vec![], 0);
        let pid = host.until_phase(1, Phase::Running).await.pid;
        assert_eq!(exec(&mut client, 1, &["sh", "-c", READ], b"").await.0, "old\noldold");
        let inspect = "hostname; touch /scratch/new; busybox stat -Lc %a:%g /etc/key/content; busybox stat -c %g /scratch/new; busybox stat -c %a /etc/key";
        assert_eq!(
            exec(&mut client, 1, &["sh", "-c", inspect], b"").await.0,
            "app\n440:7\n7\n1777"
        );

        agent.stop().await;
        host.server.state().first.extend([item, secret(1, "old")]);
        host.server.state().received.clear();
        let agent = host.start();
        assert_eq!(host.until_phase(1, Phase::Running).await.pid, pid);
        let replaced = vec![AssignmentKey::Data(DataId(1))];
        host.server.send(vec![secret(2, "new")], replaced, 0);
        let file = format!("/proc/{}/root/etc/key/content", pid.expect("it runs"));
        until("the update", || fs::read(&file).is_ok_and(|content| content == b"new")).await;
        let seen = exec(&mut host.client(), 1, &["sh", "-c", READ], b"").await;
        assert_eq!(seen.0, "old\nnewold");
        agent.stop().await;
    });
}

#[test]
fn namespaces_and_limits_are_shared_and_outlive_the_first_container() {
    isolated(|| async {
        let host = Host::new("sandbox").await;
        let agent = host.start();
        let _client = host.with_image().await;
        let mut item = shell(1, "exec sleep 600");
        let spec = Arc::make_mut(&mut item.spec);
        spec.behavior.semantics = gantry_model::spec::Semantics::Kubernetes;
        spec.behavior.containers_share_processes = true;
        spec.behavior.containers_share_limits = true;
        spec.behavior.containers_share_users = true;
        spec.template.first_mut().spec.userns = gantry_model::spec::UserNamespace::Auto { size: None };
        spec.restart.is_first_immediate = true;
        spec.template.first_mut().resources.memory_limit = Some(gantry_model::ByteSize::mib(32));
        let mut second = spec.template.first().clone();
        second.name = "second".parse().expect("a name");
        spec.template.containers.push(second);
        let name = format!("{}-pod", item.id);
        host.server.send(vec![Assignment::Replica(item)], vec![], 0);
        // The replica is running as soon as either container is, but its PID is that of the first.
        until("the first container", || host.observed(1).pid.is_some()).await;
        let first = host.observed(1).pid.expect("it runs").get();
        let first = i32::try_from(first).expect("a PID");

        let layout = gantry_cgroup::Layout::detect().expect("cgroups");
        let group = gantry_cgroup::Group::at(&layout, &host.cgroup_parent, &name);
        let sleepers = || {
            let mut all = group.processes().unwrap_or_default();
            all.retain(|pid| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "sleep\n"));
            all
        };
        let namespaces =
            |pid: i32| ["pid", "ipc", "user"].map(|kind| fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok());
        until("both containers", || sleepers().len() == 2).await;
        let before = sleepers();
        let shared = namespaces(first);
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(first), nix::sys::signal::Signal::SIGKILL).expect("killed");
        until("the restart", || sleepers().len() == 2 && !sleepers().contains(&first)).await;
        let after = sleepers();
        assert!(
            after.iter().any(|pid| before.contains(pid)),
            "the second container has ended"
        );
        assert!(after.iter().all(|pid| namespaces(*pid) == shared));

        host.server.send(vec![], vec![AssignmentKey::Replica(ReplicaId(1))], 0);
        until("the removal", || !group.exists()).await;
        agent.stop().await;
    });
}
