//! Log shippers and backup tools find the files of pods where a kubelet has them.

use gantry_tests::{Kubernetes, until};

/// Mounts what a log shipper does, without propagation, and what Velero's node agent does.
const NODE_AGENT: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: agent}
spec:
  containers:
    - name: main
      image: busybox:1
      command: [sh, -c, "echo own; exec sleep 600"]
      volumeMounts:
        - {name: log, mountPath: /var/log, readOnly: true}
        - {name: pods, mountPath: /host_pods, mountPropagation: HostToContainer}
  volumes:
    - {name: log, hostPath: {path: /var/log}}
    - {name: pods, hostPath: {path: /var/lib/kubelet/pods}}
"#;

const DATABASE: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: busybox:1
          command: [sh, -c, "echo row | tee -a /data/rows /scratch/rows; exec sleep 600"]
          volumeMounts: [{name: data, mountPath: /data}, {name: scratch, mountPath: /scratch}]
      volumes: [{name: scratch, emptyDir: {}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"#;

fn field(cluster: &Kubernetes, object: &str, path: &str) -> String {
    cluster
        .kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")])
        .ok()
}

fn until_agent_prints(cluster: &Kubernetes, script: &str, expected: &str) {
    until(script, || {
        let output = cluster.kubectl(&["exec", "agent", "--", "sh", "-c", script]);
        if output.out == expected {
            return Ok(());
        }
        Err(format!("{}{}", output.out, output.err))
    });
}

#[test]
fn logs_and_volumes_are_at_the_paths_of_the_kubelet_and_cleanup_keeps_the_data() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let _ = cluster.apply(NODE_AGENT).ok();
    let _ = cluster.kubectl(&["wait", "--for=condition=Ready", "pod/agent"]).ok();
    let _ = cluster.apply(DATABASE).ok();
    cluster.until_rolled_out("statefulset/db");
    for (pod, line) in [("agent", "stdout F own\n"), ("db-0", "stdout F row\n")] {
        let object = format!("pod/{pod}");
        let uid = field(&cluster, &object, ".metadata.uid");
        let id = field(&cluster, &object, ".status.containerStatuses[0].containerID").replace("gantry://", "");
        assert_eq!(id.len(), 64);
        let files = format!("pods/default_{pod}_{uid}/main/0.log containers/{pod}_default_main-{id}.log");
        until_agent_prints(
            &cluster,
            &format!("cd /var/log; cut -d' ' -f2- {files}"),
            &line.repeat(2),
        );
    }

    let uid = field(&cluster, "pod/db-0", ".metadata.uid");
    let volume = field(&cluster, "pvc/data-db-0", ".spec.volumeName");
    for name in [volume.as_str(), "scratch"] {
        until_agent_prints(
            &cluster,
            &format!("cat /host_pods/{uid}/volumes/*/{name}/rows"),
            "row\n",
        );
    }

    let _ = cluster.kubectl(&["delete", "pod/db-0"]).ok();
    until_agent_prints(&cluster, &format!("grep -c {uid} /proc/mounts"), "0\n");
    until_agent_prints(
        &cluster,
        &format!("cat /host_pods/*/volumes/*/{volume}/rows"),
        "row\nrow\n",
    );
}
