#!/usr/bin/env bash
# kube-apiserver 1.34.3 rejects a patch of the labels of a ControllerRevision with "data: field is immutable" if the JSON of its data had a
# space when it was created, as Python's json.dumps writes it.
#
# Output seen:
#   {"a":1}: 200
#   {"a": 1}: 422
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

revisions=/apis/apps/v1/namespaces/default/controllerrevisions
seen=$(for data in '{"a":1}' '{"a": 1}'; do
    name=a${#data}
    [ "$(request POST $revisions json "{\"metadata\": {\"name\": \"$name\"}, \"revision\": 1, \"data\": $data}")" = 201 ]
    echo "$data: $(request PATCH "$revisions/$name" merge-patch+json '{"metadata": {"labels": {"a": "b"}}}')"
done)
echo "$seen"
[ "$seen" = $'{"a":1}: 200\n{"a": 1}: 422' ]
