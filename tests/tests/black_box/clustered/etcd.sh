# etcd, for driver.sh.
export ETCDCTL_API=3

serve() {
    members=
    for member in member-0 member-1 member-2; do members=$members,$member=http://$member.$DOMAIN:2380; done
    exec etcd --name "$HOSTNAME" --data-dir /data/etcd --initial-cluster "${members#,}" \
        --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls "http://$HOSTNAME.$DOMAIN:2380" \
        --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls "http://$HOSTNAME.$DOMAIN:2379"
}

ready() { wget -q -O - http://127.0.0.1:2379/health | grep -q true; }
initialize() { etcdctl --endpoints store:2379 endpoint health; }
hold() { etcdctl --endpoints store:2379 watch --prefix row/; }
write() { etcdctl --endpoints store:2379 --command-timeout 2s put "row/$1" "$1" >/dev/null; }
rows() { etcdctl --endpoints store:2379 get --prefix --print-value-only row/; }
