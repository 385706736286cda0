//! Pods get their configuration and keep their data, and policies limit what happens to them.

use gantry_tests::Kubernetes;

const CONFIGURED: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: site}
data: {color: blue, index: one}
---
apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {password: hunter2}
---
apiVersion: v1
kind: Pod
metadata: {name: reader, labels: {app: reader}}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 1000, fsGroup: 2000}
  containers:
    - name: main
      image: busybox:1
      command: [sleep, "600"]
      envFrom: [{configMapRef: {name: site}, prefix: SITE_}]
      env:
        - {name: PASSWORD, valueFrom: {secretKeyRef: {name: login, key: password}}}
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: BOTH, value: "$(POD)/$(SITE_color)"}
      volumeMounts:
        - {name: site, mountPath: /site}
        - {name: site, mountPath: /fixed, subPath: index}
        - {name: all, mountPath: /all}
        - {name: scratch, mountPath: /scratch}
        - {name: host, mountPath: /host, readOnly: true}
  volumes:
    - {name: site, configMap: {name: site}}
    - {name: scratch, emptyDir: {}}
    - {name: host, hostPath: {path: /etc, type: Directory}}
    - name: all
      projected:
        defaultMode: 0400
        sources:
          - secret: {name: login}
          - downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}
"#;

const STATEFUL: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: db
          image: busybox:1
          command: [sh, -c, "hostname >> /data/log; touch /up; sleep 600"]
          readinessProbe: {exec: {command: [test, -e, /up]}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"#;

const BACKUP: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: backup}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - {name: main, image: "busybox:1", command: [sleep, "600"], volumeMounts: [{name: data, mountPath: /data}]}
  volumes: [{name: data, persistentVolumeClaim: {claimName: data-db-1}}]
"#;

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-db-1}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

fn kubectl(cluster: &Kubernetes, line: &str) -> String {
    cluster.kubectl(&Vec::from_iter(line.split(' '))).ok()
}

fn shell(cluster: &Kubernetes, pod: &str, script: &str) -> String {
    kubectl(cluster, &format!("wait --for=condition=Ready pod/{pod}"));
    cluster.kubectl(&["exec", pod, "--", "sh", "-c", script]).ok()
}

#[test]
fn pod_gets_its_configuration_and_a_volume_follows_its_config_map() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let _ = cluster.apply(CONFIGURED).ok();
    let script = "touch /scratch/new && test -e /host/passwd && echo $BOTH $PASSWORD $(cat /all/password) $(cat /all/labels) $(stat -c %g /scratch/new)";
    assert_eq!(
        shell(&cluster, "reader", script).trim(),
        r#"reader/blue hunter2 hunter2 app="reader" 2000"#
    );

    kubectl(&cluster, r#"patch configmap site -p {"data":{"index":"two"}}"#);
    let script = "for _ in $(seq 300); do grep -q two /site/index && break; sleep 0.1; done; cat /site/index /fixed";
    assert_eq!(shell(&cluster, "reader", script), "twoone");
}

#[test]
fn data_outlives_its_claim_until_the_volume_is_deleted() {
    let Some(cluster) = Kubernetes::start(2) else { return };
    let _ = cluster.apply(STATEFUL).ok();
    cluster.until_rolled_out("statefulset/db");
    let claim = cluster.until_get("the claim is bound", &["pvc/data-db-1"], |claim| {
        claim["status"]["phase"] == "Bound"
    });
    let volume = format!("pv/{}", claim["spec"]["volumeName"].as_str().expect("a name"));

    kubectl(
        &cluster,
        "create poddisruptionbudget db --selector app=db --min-available 2",
    );
    let eviction = r#"{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "db-0"}}"#;
    let request = [
        "create",
        "--raw",
        "/api/v1/namespaces/default/pods/db-0/eviction",
        "-f",
        "-",
    ];
    let refusal = cluster.run("kubectl", &request, eviction).fails_with(1);
    assert!(refusal.contains("disruption budget"), "{refusal}");

    kubectl(&cluster, "delete pvc -l app=db --wait=false");
    assert_eq!(shell(&cluster, "db-1", "cat /data/log").trim(), "db-1");
    kubectl(&cluster, "get pvc data-db-1");
    kubectl(&cluster, "delete statefulset db");
    cluster.until_get("the volume is released", &[&volume], |volume| {
        volume["status"]["phase"] == "Released"
    });

    let _ = cluster.apply(BACKUP).ok();
    cluster.until_get("the pod names its missing claim", &["pod/backup"], |pod| {
        pod["status"]["conditions"][0]["message"]
            .as_str()
            .is_some_and(|why| why.contains(r#""data-db-1" not found"#))
    });
    let _ = cluster.apply(CLAIM).ok();
    assert_eq!(shell(&cluster, "backup", "cat /data/log").trim(), "db-1");

    kubectl(&cluster, "delete pod/backup pvc/data-db-1");
    kubectl(&cluster, &format!("delete {volume}"));
    let _ = cluster.apply(&format!("{CLAIM}---{BACKUP}")).ok();
    assert_eq!(shell(&cluster, "backup", "ls /data"), "");
}
