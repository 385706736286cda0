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
          command: [sh, -c, "trap exit TERM; hostname >> /data/log; touch /up; sleep 600 & wait"]
          readinessProbe: {exec: {command: [test, -e, /up]}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"#;

/// A hook that fails unless its claim is empty.
const HOOK: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: scratch
  annotations: {helm.sh/hook: "pre-install,pre-upgrade", helm.sh/hook-weight: "-1"}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: export
  annotations: {helm.sh/hook: "pre-install,pre-upgrade"}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers:
        - {name: main, image: "busybox:1", command: [mkdir, /scratch/out], volumeMounts: [{name: scratch, mountPath: /scratch}]}
      volumes: [{name: scratch, persistentVolumeClaim: {claimName: scratch}}]
"#;

/// A `local` volume for a claim template, and a `hostPath` volume with its claim.
const SUBMITTED: &str = r"
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: disks}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec:
  storageClassName: disks
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  local: {path: DIRECTORY/disk}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [NODE]}]}]}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: shared}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOncePod], hostPath: {path: DIRECTORY/shared, type: DirectoryOrCreate}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec: {storageClassName: '', accessModes: [ReadWriteOncePod], resources: {requests: {storage: 1Gi}}}
---";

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
    let access = "cd /var/run/secrets/kubernetes.io/serviceaccount && stat -L -c '%a %u %g' token ca.crt";
    assert_eq!(shell(&cluster, "reader", access), "640 1000 2000\n644 0 2000\n");
    let script = "touch /scratch/new && test -e /host/passwd && echo $BOTH $PASSWORD $(cat /all/password) $(cat /all/labels) $(stat -c %g /scratch/new)";
    assert_eq!(
        shell(&cluster, "reader", script).trim(),
        r#"reader/blue hunter2 hunter2 app="reader" 2000"#
    );

    kubectl(&cluster, r#"patch configmap site -p {"data":{"index":"two"}}"#);
    let script = "for _ in $(seq 300); do grep -q two /site/index && break; sleep 0.1; done; cat /site/index /fixed";
    assert_eq!(shell(&cluster, "reader", script), "twoone");

    kubectl(&cluster, "label pod reader role=new");
    let script = "for _ in $(seq 300); do grep -q role /all/labels && break; sleep 0.1; done; grep role /all/labels";
    assert_eq!(shell(&cluster, "reader", script).trim(), r#"role="new""#);

    a_pod_writes_to_submitted_volumes(&cluster);
}

fn a_pod_writes_to_submitted_volumes(cluster: &Kubernetes) {
    let directory = cluster.dir();
    std::fs::create_dir(directory.join("disk")).expect("the directory is created");
    let volumes = SUBMITTED
        .replace("DIRECTORY", &directory.to_string_lossy())
        .replace("NODE", &node_of(cluster, "reader"));
    let mounts = "/data}, {name: shared, mountPath: /shared, subPath: part}, {name: own, mountPath: /own}]
      securityContext: {fsGroup: 2000}
      volumes:
        - {name: shared, persistentVolumeClaim: {claimName: shared}}
        - {name: own, ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}}";
    let set = STATEFUL
        .replace("replicas: 2", "replicas: 1\n  ordinals: {start: 3}")
        .replace("{accessModes", "{storageClassName: disks, accessModes")
        .replace("/data}]", mounts);
    let _ = cluster.apply(&format!("{volumes}{set}")).ok();
    cluster.until_rolled_out("statefulset/db");
    let script = "cp /data/log /shared/copy && stat -c %g /data /shared /own";
    assert_eq!(shell(cluster, "db-3", script), "2000\n0\n2000\n");
    assert_eq!(
        kubectl(cluster, "get pvc db-3-own -o jsonpath={.status.phase}"),
        "Bound"
    );
    for file in ["disk/log", "shared/part/copy"] {
        let content = std::fs::read_to_string(directory.join(file));
        assert_eq!(content.expect("the pod has written the file"), "db-3\n");
    }
    assert_eq!(
        kubectl(cluster, "get pvc data-db-3 -o jsonpath={.spec.volumeName}"),
        "disk"
    );
}

/// Returns the node of a pod once it is ready.
fn node_of(cluster: &Kubernetes, pod: &str) -> String {
    kubectl(cluster, &format!("wait --for=condition=Ready pod/{pod}"));
    kubectl(cluster, &format!("get pod/{pod} -o jsonpath={{.spec.nodeName}}"))
}

/// Deletes the claim and the pod of `db-1`, and checks that it returns without its data.
fn rebuild_member(cluster: &Kubernetes) {
    shell(cluster, "db-1", "touch /data/old");
    let warning = cluster.kubectl(&["delete", "pvc", "data-db-1", "--wait=false"]).err;
    assert!(warning.contains("gantry volume undelete"), "{warning}");
    assert_eq!(shell(cluster, "db-1", "ls /data"), "log\nold\n");
    kubectl(cluster, "delete pod db-1");
    cluster.until_get("the pod is replaced", &["pod/db-1"], |pod| {
        pod["metadata"]["deletionTimestamp"].is_null()
    });
    assert_eq!(shell(cluster, "db-1", "ls /data"), "log\n");
}

#[test]
fn a_claim_keeps_its_data_until_it_is_deleted_and_a_new_one_is_empty() {
    let Some(cluster) = Kubernetes::start(2) else { return };
    let _ = cluster.apply(STATEFUL).ok();
    cluster.until_rolled_out("statefulset/db");
    rebuild_member(&cluster);
    let node = node_of(&cluster, "db-1");
    kubectl(&cluster, &format!("cordon {node}"));
    rebuild_member(&cluster);
    assert_ne!(node_of(&cluster, "db-1"), node);
    kubectl(&cluster, &format!("uncordon {node}"));

    kubectl(&cluster, "delete statefulset db --cascade=foreground");
    for node in cluster.agents() {
        let _ = cluster.gantry(&["volume", "prune", "-a", "-f", "--node", &node]).ok();
    }
    let _ = cluster.apply(STATEFUL).ok();
    cluster.until_rolled_out("statefulset/db");
    assert_eq!(shell(&cluster, "db-1", "cat /data/log"), "db-1\ndb-1\n");
    let events = cluster.gantry(&["events"]).ok();
    assert!(
        !events.contains("lost its data") && !events.contains("without the previous"),
        "{events}"
    );

    let in_shop = STATEFUL.replace("{name: db}", "{name: db, namespace: shop}");
    for _ in 0..2 {
        kubectl(&cluster, "create namespace shop");
        let _ = cluster.apply(&in_shop).ok();
        kubectl(&cluster, "rollout status -n shop statefulset/db");
        assert_eq!(kubectl(&cluster, "exec -n shop db-0 -- cat /data/log"), "db-0\n");
        let warning = cluster.kubectl(&["delete", "namespace", "shop"]).err;
        assert!(warning.contains("the data of 2 claims is deleted"), "{warning}");
    }
}

#[test]
fn the_data_of_a_deleted_claim_is_recovered_with_the_printed_command() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let _ = cluster.apply(STATEFUL).ok();
    cluster.until_rolled_out("statefulset/db");
    shell(&cluster, "db-1", "touch /data/old");
    kubectl(&cluster, "delete statefulset db --cascade=foreground");
    let warning = cluster.kubectl(&["delete", "pvc", "data-db-1"]).err;
    let remedy = warning.split('`').find_map(|part| part.strip_prefix("gantry "));
    let remedy: Vec<&str> = remedy.expect("the warning has a remedy").split(' ').collect();
    gantry_tests::until("the volume is recovered", || {
        let output = cluster.gantry(&remedy);
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    let _ = cluster.apply(STATEFUL).ok();
    cluster.until_rolled_out("statefulset/db");
    assert_eq!(shell(&cluster, "db-1", "ls /data"), "log\nold\n");
}

#[test]
fn a_new_claim_shares_the_only_node_with_a_retained_volume_that_can_be_bound_again() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let workload = STATEFUL.replace("replicas: 2", "replicas: 1");
    let start = || {
        let _ = cluster.apply(&workload).ok();
        cluster.until_rolled_out("statefulset/db");
        shell(&cluster, "db-0", "ls /data")
    };
    let delete = || {
        kubectl(&cluster, "delete statefulset db --cascade=foreground");
        kubectl(&cluster, "delete pvc data-db-0");
    };
    start();
    shell(&cluster, "db-0", "touch /data/old");
    let volume = kubectl(&cluster, "get pvc data-db-0 -o jsonpath={.spec.volumeName}");
    let refusal = cluster.gantry(&["volume", "rm", "default_STS.data-db.1"]).fails_with(1);
    assert!(refusal.contains("kubectl delete pvc data-db-0"), "{refusal}");
    let retain = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
    kubectl(&cluster, &format!("patch pv {volume} -p {retain}"));
    delete();
    assert_eq!(start(), "log\n");
    for node in cluster.agents() {
        let _ = cluster.gantry(&["volume", "prune", "-a", "-f", "--node", &node]).ok();
    }

    delete();
    let claim = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data-db-0},
        spec: {volumeName: VOLUME, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}";
    let _ = cluster
        .apply(&format!("---\n{}", claim.replace("VOLUME", &volume)))
        .ok();
    kubectl(
        &cluster,
        &format!(r#"patch pv {volume} -p {{"spec":{{"claimRef":null}}}}"#),
    );
    assert_eq!(start(), "log\nold\n");

    delete();
    kubectl(&cluster, "create namespace shop");
    let reserved = r#"{"spec":{"claimRef":{"namespace":"shop","uid":null}}}"#;
    kubectl(&cluster, &format!("patch pv {volume} -p {reserved}"));
    let in_shop = workload.replace("{name: db}", "{name: db, namespace: shop}");
    let _ = cluster.apply(&in_shop).ok();
    assert_eq!(start(), "log\n");
    kubectl(&cluster, "rollout status -n shop statefulset/db");
    assert_eq!(kubectl(&cluster, "exec -n shop db-0 -- ls /data"), "log\nold\n");
    let events = cluster.gantry(&["events"]).ok();
    assert!(!events.contains("lost its data"), "{events}");
}

/// Starts a pod on a new claim of the same name, which asks for `volume` unless that is empty. Returns the claim's volume.
fn start_with_claim(cluster: &Kubernetes, name: &str, volume: &str) -> String {
    let manifest = "---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: NAME},
  spec: {volumeName: 'VOLUME', accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: NAME}, spec: {terminationGracePeriodSeconds: 1,
  containers: [{name: main, image: 'busybox:1', command: [sleep, '600'], volumeMounts: [{name: data, mountPath: /data}]}],
  volumes: [{name: data, persistentVolumeClaim: {claimName: NAME}}]}}";
    let _ = cluster
        .apply(&manifest.replace("NAME", name).replace("VOLUME", volume))
        .ok();
    kubectl(cluster, &format!("wait --for=condition=Ready --timeout=60s pod/{name}"));
    kubectl(cluster, &format!("get pvc {name} -o jsonpath={{.spec.volumeName}}"))
}

fn set_policy(cluster: &Kubernetes, volume: &str, policy: &str) {
    let patch = format!(r#"{{"spec":{{"persistentVolumeReclaimPolicy":"{policy}"}}}}"#);
    kubectl(cluster, &format!("patch pv {volume} -p {patch}"));
}

fn rebind(cluster: &Kubernetes, volume: &str, claim: &str) {
    kubectl(
        cluster,
        &format!(r#"patch pv {volume} -p {{"spec":{{"claimRef":null}}}}"#),
    );
    start_with_claim(cluster, claim, volume);
}

#[test]
fn a_restore_retains_the_volumes_that_were_bound_again_after_the_backup() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let [moved, rescued, replaced, renamed] = ["moved", "rescued", "replaced", "renamed"].map(|name| {
        let volume = start_with_claim(&cluster, name, "");
        shell(&cluster, name, &format!("touch /data/{name}"));
        volume
    });
    kubectl(&cluster, "delete pvc rescued --wait=false");
    let backup = cluster.back_up();
    for volume in [&moved, &rescued, &renamed] {
        set_policy(&cluster, volume, "Retain");
    }
    let delete = "delete pod,pvc rescued replaced moved renamed --ignore-not-found";
    kubectl(&cluster, delete);
    rebind(&cluster, &moved, "replaced");
    rebind(&cluster, &rescued, "rescued");
    rebind(&cluster, &renamed, "later");
    kubectl(&cluster, "delete pod later");

    cluster.restore(&backup);
    let _ = cluster.gantry(&["cluster", "resume"]);
    let policy_of = |volume: &str| {
        kubectl(
            &cluster,
            &format!("get pv {volume} -o jsonpath={{.spec.persistentVolumeReclaimPolicy}}"),
        )
    };
    assert_eq!(policy_of(&replaced), "Retain");
    let until_event = |message: &str| {
        gantry_tests::until(message, || {
            let events = cluster.gantry(&["events"]).ok();
            events.contains(message).then_some(()).ok_or(events)
        });
    };
    until_event("policy of 4 PersistentVolumes to Retain");
    until_event("it was bound to the claim \"later\"");
    let recovered = start_with_claim(&cluster, "later", "");
    assert_eq!(shell(&cluster, "later", "ls /data"), "renamed\n");
    assert_eq!(policy_of(&recovered), "Retain");
    until_event("the recovery has lost its policy");
    gantry_tests::until("the reconciled volume takes another policy", || {
        set_policy(&cluster, &recovered, "Delete");
        let policy = policy_of(&recovered);
        (policy == "Delete").then_some(()).ok_or(policy)
    });

    kubectl(&cluster, delete);
    for (volume, claim, file) in [(&replaced, "first", "moved\n"), (&rescued, "second", "rescued\n")] {
        rebind(&cluster, volume, claim);
        assert_eq!(shell(&cluster, claim, "ls /data"), file);
    }
}

#[test]
fn a_budget_holds_up_the_eviction_and_the_drain_of_a_pod_with_a_claim() {
    let Some(cluster) = Kubernetes::start(2) else { return };
    let _ = cluster.apply(&STATEFUL.replace("replicas: 2", "replicas: 1")).ok();
    cluster.until_rolled_out("statefulset/db");
    kubectl(
        &cluster,
        "create poddisruptionbudget db --selector app=db --min-available 1",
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

    let node = node_of(&cluster, "db-0");
    let budget = "disruption budget db of service default/db";
    let plan = cluster.gantry(&["plan", "--without", &node]).ok();
    assert!(plan.contains(budget), "{plan}");
    let drain = cluster
        .gantry(&["node", "drain", &node, "--timeout", "8s"])
        .fails_with(1);
    assert!(drain.contains(&format!("copying: waiting for the {budget}")), "{drain}");
    assert_eq!(shell(&cluster, "db-0", "cat /data/log"), "db-0\n");

    // A deleted node remains until its drain has ended.
    kubectl(&cluster, &format!("delete node {node} --wait=false"));
    kubectl(&cluster, "delete poddisruptionbudget db");
    kubectl(&cluster, &format!("wait node/{node} --for=delete --timeout=120s"));
    cluster.until_rolled_out("statefulset/db");
    assert_ne!(node_of(&cluster, "db-0"), node);
    assert_eq!(shell(&cluster, "db-0", "cat /data/log"), "db-0\ndb-0\n");
}

#[test]
fn a_hook_gets_an_empty_claim_each_time_also_if_the_last_volume_is_retained() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let chart = cluster.dir().join("chart");
    std::fs::create_dir_all(chart.join("templates")).expect("the directory is created");
    let description = "{apiVersion: v2, name: hook, version: 0.1.0}";
    for (name, text) in [("Chart.yaml", description), ("templates/hook.yaml", HOOK)] {
        std::fs::write(chart.join(name), text).expect("the file is written");
    }
    let upgrade = || {
        cluster
            .helm(&["upgrade", "--install", "hook", &chart.to_string_lossy()])
            .ok()
    };
    for _ in 0..3 {
        upgrade();
    }
    let volume = kubectl(&cluster, "get pvc scratch -o jsonpath={.spec.volumeName}");
    let retain = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
    kubectl(&cluster, &format!("patch pv {volume} -p {retain}"));
    upgrade();
    let phase = kubectl(&cluster, &format!("get pv {volume} -o jsonpath={{.status.phase}}"));
    assert_eq!(phase, "Released");
    let warning = cluster.kubectl(&["delete", "pv", &volume]).err;
    assert_eq!(kubectl(&cluster, "get pv -o name").lines().count(), 1);

    let remedy = warning.split('`').find_map(|part| part.strip_prefix("gantry "));
    let remedy: Vec<&str> = remedy.expect("the warning has a remedy").split(' ').collect();
    assert!(cluster.gantry(&["volume", "ls"]).ok().contains(remedy[2]));
    let _ = cluster.gantry(&remedy).ok();
}
