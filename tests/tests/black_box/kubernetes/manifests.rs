//! `gantry plan`, `apply` and `delete` with Kubernetes manifests.

use gantry_tests::Kubernetes;

/// Each object precedes what it needs.
const MANIFEST: &str = "\
apiVersion: example.com/v1
kind: Price
metadata: { name: tea, namespace: shop }
spec: { cents: 250 }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web, namespace: shop }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - { name: web, image: 'busybox:1', command: [sleep, '600'] }
---
apiVersion: v1
kind: Secret
metadata: { name: database, namespace: shop }
stringData: { password: first-password }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: prices.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { kind: Price, plural: prices }
  versions:
    - name: v1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: v1
kind: Namespace
metadata: { name: shop }
";

/// Only a server knows that the port is outside its range.
const REFUSED: &str = "\
apiVersion: v1
kind: Service
metadata: { name: web, namespace: shop }
spec:
  type: NodePort
  ports:
    - port: 80
      nodePort: 81
";

#[test]
fn manifests_are_planned_applied_as_a_whole_and_deleted() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let path = cluster.manifest("shop.yaml", MANIFEST);
    let plan = cluster.gantry(&["plan", "-f", &path]).ok();
    assert!(
        plan.starts_with("+ namespace shop\n") && plan.contains("+ price shop/tea\n"),
        "{plan}"
    );
    assert!(cluster.get(&["namespace/shop"]).is_err());

    let _ = cluster.gantry(&["apply", "-f", &path, "--wait"]).ok();
    let web = || {
        cluster
            .get(&["-n", "shop", "deployment/web"])
            .expect("the deployment exists")
    };
    assert_eq!(web()["status"]["availableReplicas"], 1);
    let plan = cluster.gantry(&["plan", "-f", &path]).ok();
    assert_eq!(plan.matches("(unchanged)").count(), 5, "{plan}");

    let changed = MANIFEST.replace("busybox:1", "busybox:2").replace("first-", "second-");
    let path = cluster.manifest("shop.yaml", &changed);
    let plan = cluster.gantry(&["plan", "-f", &path]).ok();
    assert!(
        plan.contains("    spec.template.spec.containers[0].image: busybox:1 -> busybox:2\n"),
        "{plan}"
    );
    assert!(plan.contains("    data.password: (value hidden)\n"), "{plan}");

    let refused = cluster.manifest("refused.yaml", REFUSED);
    let errors = cluster.gantry(&["apply", "-f", &path, "-f", &refused]).fails_with(1);
    assert!(errors.contains("refused.yaml:8:7"), "{errors}");
    assert_eq!(
        cluster.gantry(&["plan", "-f", &path]).ok(),
        plan,
        "the failed apply has written"
    );

    let custom = cluster.manifest(
        "price.yaml",
        &MANIFEST.split("---").take(1).collect::<String>().replace("250", "300"),
    );
    let applied = cluster.gantry(&["apply", "-f", &custom]).ok();
    assert_eq!(applied, "~ price shop/tea\n    spec.cents: 250 -> 300\n");

    let _ = cluster.gantry(&["delete", "-f", &path, "--wait"]).ok();
    assert!(
        cluster
            .get(&["namespace/shop"])
            .is_err_and(|error| error.contains("NotFound"))
    );
}
