#!/usr/bin/env bash
# kube-apiserver 1.34.3 accepts a strategic merge patch of a Deployment's `scale` with `kind: Deployment`, and answers with a Scale.
# It rejects the same body as a JSON merge patch. The module k8s_scale of Ansible 12.3.0 sends such a body.
#
# Output seen:
#   strategic-merge-patch: 200
#   merge-patch: 422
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

deployments=/apis/apps/v1/namespaces/default/deployments
[ "$(request POST $deployments json '{"metadata": {"name": "a"}, "spec": {"selector": {"matchLabels": {"app": "a"}},
    "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "a", "image": "a"}]}}}}')" = 201 ]
seen=$(for type in strategic-merge-patch merge-patch; do
    echo "$type: $(request PATCH $deployments/a/scale $type+json '{"kind": "Deployment", "spec": {"replicas": 2}}')"
done)
echo "$seen"
[ "$seen" = $'strategic-merge-patch: 200\nmerge-patch: 422' ]
