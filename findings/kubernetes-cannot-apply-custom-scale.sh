#!/usr/bin/env bash
# kube-apiserver 1.34.3 answers a server-side apply that changes the `scale` of a custom resource with "request to convert CR to an invalid
# group/version: autoscaling/v1". It accepts the same body as a merge patch.
#
# Output seen:
#   apply: 500
#   merge: 200
#
# Needs micromamba, openssl and curl, and the loopback ports 23790 to 23792.
set -euo pipefail
work=$(mktemp -d)
trap 'kill -9 "${server:-}" "${etcd:-}" 2>/dev/null; wait 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y -p "$work/conda" -c conda-forge kubernetes-server=1.34.3 etcd=3.4.16 >/dev/null
openssl ecparam -name prime256v1 -genkey -noout -out key
echo secret,admin,admin,system:masters >tokens

conda/bin/etcd --listen-client-urls http://127.0.0.1:23790 --advertise-client-urls http://127.0.0.1:23790 \
    --listen-peer-urls http://127.0.0.1:23791 >etcd.log 2>&1 &
etcd=$!
conda/bin/kube-apiserver --etcd-servers http://127.0.0.1:23790 --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port 23792 \
    --endpoint-reconciler-type none --cert-dir certificates --token-auth-file tokens --service-account-issuer test \
    --service-account-key-file key --service-account-signing-key-file key >server.log 2>&1 &
server=$!

# request METHOD PATH [TYPE BODY]: prints the status code.
request() {
    curl -sk --noproxy '*' -o /dev/null -w '%{http_code}' -X "$1" -H 'Authorization: Bearer secret' \
        ${3:+-H "Content-Type: application/$3" --data "$4"} "https://127.0.0.1:23792$2" || true
}
for _ in $(seq 120); do [ "$(request GET /api/v1/namespaces/default)" != 200 ] || break; sleep 0.5; done

[ "$(request POST /apis/apiextensions.k8s.io/v1/customresourcedefinitions json '{"metadata": {"name": "widgets.example.com"},
    "spec": {"group": "example.com", "scope": "Cluster", "names": {"kind": "Widget", "plural": "widgets"}, "versions": [{"name": "v1",
    "served": true, "storage": true, "subresources": {"scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}},
    "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object",
    "properties": {"size": {"type": "integer"}}}}}}}]}}')" = 201 ]
widgets=/apis/example.com/v1/widgets
for _ in $(seq 120); do [ "$(request GET $widgets)" != 200 ] || break; sleep 0.5; done

[ "$(request POST $widgets json '{"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": {"size": 1}}')" = 201 ]
scale='{"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "a"}, "spec": {"replicas": 2}}'
seen="apply: $(request PATCH "$widgets/a/scale?fieldManager=a&force=true" apply-patch+yaml "$scale")
merge: $(request PATCH $widgets/a/scale merge-patch+json "$scale")"
echo "$seen"
[ "$seen" = $'apply: 500\nmerge: 200' ]
