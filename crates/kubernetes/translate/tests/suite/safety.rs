//! What a user without host access cannot do, and inputs that must not affect other users.

use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_env::Seeded;
use gantry_kube_objects::Json;
use gantry_kube_translate::accounts::{self, AccountToken, Creator};
use gantry_leader::admission::{policy, resources};
use gantry_model::object::Role;
use gantry_model::resource::{Resource, RoleBindingSpec, RoleRef, Spec, Subject};
use gantry_model::{ApiError, Name};
use serde_json::{Value, json};

use crate::cluster::{Cluster, assert_refused};

const HOST_PID: &str = "spec: {template: {spec: {hostPID: true}}}";

fn editor() -> Principal {
    Principal {
        name: "editor".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    }
}

/// Returns a StatefulSet with one claim template, which has these annotations and is mounted.
fn stateful_set(template: &str, annotations: &Value) -> String {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"metadata": {"name": template, "annotations": annotations}, "spec": spec});
    let mut set = json!({"spec": {"volumeClaimTemplates": [claim]}});
    let containers = json!([{"name": "main", "volumeMounts": [{"name": template, "mountPath": "/data"}]}]);
    set.set("spec.template.spec.containers", containers);
    set.to_string()
}

#[test]
fn only_a_user_who_may_update_volumes_binds_a_released_one() {
    const CLAIM: &str = "PersistentVolumeClaim/data-db-0";
    let mut cluster = Cluster::new();
    let set = stateful_set("data", &json!({}));
    cluster.apply("StatefulSet/db", &set);
    let volume = cluster.get(CLAIM).text("spec.volumeName").to_string();
    cluster.apply(
        &format!("PersistentVolume/{volume}"),
        "spec: {persistentVolumeReclaimPolicy: Retain}",
    );
    cluster.delete("StatefulSet/db");
    cluster.delete(CLAIM);

    cluster.principal = editor();
    let set = set.replace(r#""accessModes""#, &format!(r#""volumeName":"{volume}","accessModes""#));
    cluster.apply("StatefulSet/db", &set);
    assert_eq!(cluster.get(CLAIM).text("status.phase"), "Pending");
    cluster.principal = Principal::admin("test");
    cluster.apply(&format!("PersistentVolume/{volume}"), "spec: {claimRef: null}");
    assert_eq!(cluster.get(CLAIM).text("spec.volumeName"), volume);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready");
}

#[test]
fn pod_security_applies_to_the_template_of_a_paused_deployment() {
    let mut cluster = Cluster::new();
    cluster.apply("Deployment/web", "{}");
    cluster.apply("Deployment/web", "spec: {paused: true}");
    cluster.principal = editor();
    assert_refused(cluster.try_apply("Deployment/web", HOST_PID), 403, "Pod Security");
    let remedy = "kubectl label --overwrite namespace default pod-security.kubernetes.io/enforce=privileged";
    assert_refused(cluster.try_apply("Deployment/other", HOST_PID), 403, remedy);
    let new = "spec: {paused: true, template: {spec: {hostPID: true}}}";
    assert_refused(cluster.try_apply("Deployment/new", new), 403, "Pod Security");
    cluster.set_image("Deployment/web", "v2");
    assert_eq!(cluster.pods(), "1 v1 Ready");
    cluster.principal = Principal::admin("test");
    cluster.apply("Deployment/new", new);
}

#[test]
fn a_namespace_is_privileged_while_it_needs_to_be_or_once_an_admin_has_confirmed_it() {
    const NAMESPACE: &str = "Namespace/default";
    const CONFIRM: &str = "metadata: {annotations: {gantry.io/privileged-for: null}}";
    let level = |cluster: &Cluster| {
        let labels = cluster.get(NAMESPACE).string_map("metadata.labels");
        labels.get("pod-security.kubernetes.io/enforce").cloned()
    };
    let mut cluster = Cluster::new();
    cluster.apply("Deployment/agent", HOST_PID);
    assert_eq!(level(&cluster).as_deref(), Some("privileged"));
    let baseline = "metadata: {labels: {pod-security.kubernetes.io/enforce: baseline}}";
    assert_refused(cluster.try_apply(NAMESPACE, baseline), 403, "must remain privileged");
    cluster.delete("Deployment/agent");
    assert_eq!(level(&cluster), None);

    cluster.apply("Deployment/agent", HOST_PID);
    cluster.principal = editor();
    assert_refused(cluster.try_apply(NAMESPACE, CONFIRM), 403, "cannot update namespaces");
    cluster.principal = Principal::admin("test");
    cluster.apply(NAMESPACE, CONFIRM);
    cluster.delete("Deployment/agent");
    assert_eq!(level(&cluster).as_deref(), Some("privileged"));
}

#[test]
fn a_backup_hook_needs_the_permission_to_exec_wherever_it_can_run() {
    let grant = |cluster: &mut Cluster, resources: &str| {
        cluster.principal = Principal::admin("test");
        let rules = format!("rules: [{{apiGroups: [''], resources: [{resources}], verbs: [create, get]}}]");
        cluster.apply("Role/backups", &rules);
        let binding = "{roleRef: {kind: Role, name: backups}, subjects: [{kind: User, name: editor}]}";
        cluster.apply("RoleBinding/backups", binding);
        cluster.principal = editor();
    };
    let plain = json!({"gantry.io/backup-to": "s3:s3.test/bucket", "gantry.io/backup-secret": "restic"});
    let mut hooked = plain.clone();
    hooked["gantry.io/backup-before"] = json!("touch /marker");
    let claim = |annotations: &Value| json!({"metadata": {"annotations": annotations}}).to_string();
    let objects = [
        ("PersistentVolumeClaim/state", claim(&hooked)),
        ("StatefulSet/db", stateful_set("data", &hooked)),
    ];
    let mut cluster = Cluster::new();
    cluster.apply("Secret/restic", "stringData: {RESTIC_PASSWORD: x}");
    grant(&mut cluster, "pods, secrets");
    cluster.apply("PersistentVolumeClaim/state", &claim(&plain));
    for (object, yaml) in &objects {
        assert_refused(cluster.try_apply(object, yaml), 403, "cannot create pods/exec");
    }

    grant(&mut cluster, "pods, secrets, pods/exec");
    for (object, yaml) in &objects {
        cluster.apply(object, yaml);
    }
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["data-db-0", "state"]);
    let class = json!({"provisioner": "gantry.io/local", "parameters": hooked}).to_string();
    assert_refused(
        cluster.try_apply("StorageClass/hooked", &class),
        403,
        "cannot create pods/exec",
    );
}

#[test]
fn a_deleted_namespace_keeps_its_grants_until_its_pods_are_gone_and_accepts_no_new_ones() {
    const KEEP: &str = "metadata: {finalizers: [example.com/keep]}";
    let mut cluster = Cluster::new();
    let env = Seeded::new(2, cluster.now());
    let bind_natively = |cluster: &Cluster| -> Result<(), ApiError> {
        let name = |text: &str| Name::new(text).expect("a valid name");
        let grant = RoleBindingSpec {
            role: RoleRef::ClusterRole(name("edit")),
            subjects: vec![Subject::User("editor".to_string())],
        };
        let binding = Resource::new(Some(name("shop")), name("again"), Spec::RoleBinding(grant));
        let mut admitted = resources::create(cluster.state(), &env, &binding)?;
        policy::check_write(cluster.state(), &mut admitted.transaction, false)
    };
    cluster.apply("Namespace/shop", "{}");
    cluster.apply("Pod/shop/web", KEEP);
    cluster.apply("ServiceAccount/shop/robot", KEEP);
    let binding = "{roleRef: {kind: ClusterRole, name: edit}, subjects: [{kind: User, name: editor}]}";
    cluster.apply("RoleBinding/shop/editors", binding);
    let account = cluster.get("ServiceAccount/shop/robot");
    let creator = Creator::Certificate {
        role: Role::Admin,
        id: "laptop".to_string(),
    };
    let mut request = json!({});
    accounts::issue(cluster.state(), &env, &account, &creator, &mut request).expect("a token is issued");
    let token = AccountToken::parse(request.text("status.token")).expect("a token");
    let is_valid = |cluster: &Cluster| accounts::authenticate(cluster.state(), &token, cluster.now()).is_some();
    assert!(is_valid(&cluster));
    assert_eq!(bind_natively(&cluster), Ok(()));

    cluster.delete("Namespace/shop");
    assert!(cluster.find("RoleBinding/shop/editors").is_some());
    assert!(is_valid(&cluster));
    let refusal = bind_natively(&cluster).expect_err("the namespace is being deleted");
    assert!(refusal.reason.contains("accepts no new objects"), "{refusal}");

    cluster.apply("Pod/shop/web", "metadata: {finalizers: null}");
    assert_eq!(cluster.find("RoleBinding/shop/editors"), None);
    assert!(!is_valid(&cluster));
    cluster.apply("ServiceAccount/shop/robot", "metadata: {finalizers: null}");
    assert_eq!(cluster.find("Namespace/shop"), None);
}

#[test]
fn only_a_cluster_wide_writer_keeps_a_binding_with_a_finalizer() {
    const BINDING: &str = "RoleBinding/shop/alice";
    const KEEP: &str = "metadata: {finalizers: [example.com/keep]}";
    let mut cluster = Cluster::new();
    cluster.apply("Namespace/shop", "{}");
    cluster.apply(
        BINDING,
        "{roleRef: {kind: ClusterRole, name: admin}, subjects: [{kind: User, name: alice}]}",
    );
    let alice = Principal {
        name: "alice".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    let admin = std::mem::replace(&mut cluster.principal, alice);
    assert_refused(cluster.try_apply(BINDING, KEEP), 403, "in all namespaces");
    let alice = std::mem::replace(&mut cluster.principal, admin);
    cluster.apply(BINDING, KEEP);
    cluster.delete("Namespace/shop");
    assert!(cluster.get(BINDING).has("metadata.deletionTimestamp"));
    cluster.principal = alice;
    cluster.apply(BINDING, "metadata: {finalizers: null}");
    assert_eq!(cluster.find("Namespace/shop"), None);
}

#[test]
fn an_owner_of_another_server_needs_the_permission_to_delete() {
    const OWNED: &str = "metadata: {ownerReferences: [{apiVersion: example.com/v1, kind: Widget, name: a, uid: gone}]}";
    let mut cluster = Cluster::new();
    cluster.apply("ConfigMap/free", "{}");
    cluster.apply("ConfigMap/owned", OWNED);
    cluster.principal = Principal {
        name: "alice".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    assert_refused(cluster.try_apply("ConfigMap/free", OWNED), 403, "can't delete");
    cluster.apply("ConfigMap/owned", "data: {key: value}");
}

#[test]
fn a_stateful_set_cannot_take_the_claim_names_of_another() {
    let mut cluster = Cluster::new();
    cluster.apply("StatefulSet/node-tool", &stateful_set("data", &json!({})));
    let taken = cluster.try_apply("StatefulSet/tool", &stateful_set("data-node", &json!({})));
    assert_refused(taken, 422, "those of StatefulSet \"node-tool\"");
    cluster.apply("StatefulSet/tool", &stateful_set("data", &json!({})));
    cluster.scale("StatefulSet/node-tool", 2);
    let expected = ["data-node-tool-0", "data-node-tool-1", "data-tool-0"];
    assert_eq!(cluster.names("PersistentVolumeClaim"), expected);
}

#[test]
fn collectors_split_large_objects_over_several_transactions() {
    let mut cluster = Cluster::new();
    let annotations = json!({"large": "x".repeat(250_000)});
    let owned = cluster.create_owner();
    let large = json!({"metadata": {"annotations": annotations, "finalizers": ["example.com/keep"]}}).to_string();
    let names = Vec::from_iter((0..14).map(|index| format!("ServiceAccount/a{index}")));
    for name in &names {
        cluster.apply(name, &owned);
        cluster.apply(name, &large);
    }
    cluster.delete("ConfigMap/owner");
    assert!(
        names
            .iter()
            .all(|name| cluster.get(name).has("metadata.deletionTimestamp"))
    );

    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"metadata": {"name": "data", "annotations": annotations}, "spec": spec});
    let mut set = json!({"spec": {"replicas": 14, "volumeClaimTemplates": [claim]}});
    let mounts = json!([{"name": "main", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]);
    set.set("spec.template.spec.containers", mounts);
    cluster.apply("StatefulSet/db", &set.to_string());
    assert_eq!(cluster.names("PersistentVolumeClaim").len(), 14);
}

#[test]
fn a_time_before_the_year_0_is_rejected() {
    let result = Cluster::new().try_apply("Lease/leader", "spec: {renewTime: '-000005-06-01T00:00:00.000000Z'}");
    assert_refused(result, 400, "renewTime");
}
