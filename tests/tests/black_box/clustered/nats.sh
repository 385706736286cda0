# NATS with a JetStream stream of three replicas, for driver.sh. Each row is a subject.
serve() {
    routes=
    for member in member-0 member-1 member-2; do routes=$routes,nats://$member.$DOMAIN:6222; done
    exec nats-server --name "$HOSTNAME" --jetstream --store_dir /data/nats --http_port 8222 \
        --cluster_name rows --cluster nats://0.0.0.0:6222 --routes "${routes#,}"
}

# request SUBJECT BODY: prints the reply.
request() { timeout 2 nc store 4222 -e sh /driver.sh exchange "$1" "$2" 2>&1; }

# The conversation of `request`, with the connection as standard input and output.
exchange() {
    printf 'CONNECT {"verbose":false}\r\nSUB reply.%s 1\r\nPUB %s reply.%s %s\r\n%s\r\n' $$ "$1" $$ ${#2} "$2"
    exec awk '/^MSG/ { getline; print; exit }' >&2
}

ready() { wget -q -O /dev/null http://127.0.0.1:8222/healthz; }
initialize() { request '$JS.API.STREAM.CREATE.rows' '{"name":"rows","subjects":["rows.*"],"num_replicas":3}' | grep '"created"'; }

hold() {
    { printf 'CONNECT {"verbose":false}\r\n'; while sleep 0.05; do printf 'PING\r\n'; done; } | nc store 4222
}

write() { request "rows.$1" row | grep -v error | grep -q '"seq"'; }
rows() { request '$JS.API.STREAM.INFO.rows' '{"subjects_filter":"rows.*"}' | grep -o '"rows\.[0-9]*"' | tr -dc '0-9\n' | grep .; }
