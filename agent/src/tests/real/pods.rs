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
    first.spec.group_add = vec!["7".to_string()];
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
        let inspect =
            "hostname; touch /scratch/new; busybox stat -Lc %a:%g /etc/key/content; busybox stat -c %g /scratch/new; busybox stat -c %a /etc/key";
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
