# Redis Cluster with three masters and a replica of each, for driver.sh.
members="member-0 member-1 member-2 member-3 member-4 member-5"

serve() { exec redis-server --dir /data --cluster-enabled yes --appendonly yes --protected-mode no; }
ready() { redis-cli cluster info | grep -q cluster_state:ok && ! redis-cli info replication | grep -q master_link_status:down; }

initialize() {
    addresses=$(for member in $members; do
        redis-cli -h "$member.$DOMAIN" client info | sed 's/.* laddr=\([^ ]*\).*/\1/'
    done)
    [ "$(echo "$addresses" | grep -c :6379)" = 6 ] && redis-cli --cluster create $addresses --cluster-replicas 1 --cluster-yes
}

hold() { redis-cli -h store -r -1 -i 0.05 ping; }
write() { [ "$(timeout 2 redis-cli -c -h store set "$1" row)" = OK ]; }
rows() { for member in $members; do redis-cli -h "$member.$DOMAIN" --scan || return; done; }
