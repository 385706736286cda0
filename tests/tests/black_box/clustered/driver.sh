# Runs in the containers of the clustered programs. /program.sh defines:
#   serve       executes a member
#   ready       succeeds if this member is part of a working cluster
#   initialize  forms the cluster; is repeated until it succeeds
#   hold        keeps one connection busy, as a connection pool does
#   write ROW   succeeds if the cluster acknowledged the row
#   rows        prints the stored rows
DOMAIN=peers.default.svc.cluster.local
. /program.sh

# Prints the seconds since boot, which all hosts of a lab share.
now() { cut -d ' ' -f 1 /proc/uptime; }

# Runs a member, and records on its volume when it started and stopped.
member() {
    now >>/data/starts
    serve &
    process=$!
    trap 'kill $process' TERM
    while kill -0 $process 2>/dev/null; do wait $process; done
    now >>/data/stops
}

# Writes rows, and prints `ROW TIME` for each acknowledged one.
client() {
    until initialize >/tmp/initialize.log 2>&1; do sleep 1; done
    for _ in 1 2 3 4 5 6; do
        while sleep 0.5; do hold; done >/dev/null 2>&1 &
    done
    row=0
    while sleep 0.05; do
        row=$((row + 1))
        if write $row 2>/dev/null; then echo "$row $(now)"; fi
    done
}

"$@"
