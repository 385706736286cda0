# The steps that `gantry node add` and `gantry cluster init --ssh` run as root on a machine. ssh.rs sends this file, followed by a call
# of one function, to bash's stdin, so no argument appears in a process list. Results are `KEY=VALUE` lines on stdout.
# shellcheck shell=bash disable=SC1003,SC2016
set -euo pipefail
export LC_ALL=C DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin:/sbin:/bin
umask 022
ssh_connection=$1
units=/usr/lib/systemd/system

fail() {
    echo "$*" >&2
    exit 1
}

lock() {
    exec 9>/run/gantry-install.lock
    flock -w 600 9 || fail "another installation is running"
}

# setting ROLE KEY DEFAULT: prints a scalar of the configuration file.
setting() {
    local value
    value=$(sed -n "s/^$2: *[\"']\?\([^\"'#]*[^\"'# ]\).*/\1/p" "/etc/gantry/$1.yaml" 2>/dev/null || true)
    echo "${value:-$3}"
}

data_dir() { setting "$1" data-dir "/var/lib/gantry/$1"; }
identity() { echo "$(data_dir "$1")/identity/identity.pem"; }

# Prints the member's certificate, and never its key.
certificate() {
    [ ! -e "$(identity "$1")" ] ||
        echo "$1.certificate=$(sed -n '1,/END CERTIFICATE/p' "$(identity "$1")" |
            sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' | tr '\n' ,)"
}

# facts SERVER...: describes the machine without changing it.
facts() {
    local role dir server protocol address state
    echo "time_ms=$(date +%s%3N)"
    echo "os=$(. /etc/os-release && echo "${ID:-} ${ID_LIKE:-}")"
    echo "architecture=$(uname -m)"
    echo "kernel=$(uname -r)"
    echo "ssh_address=$(cut -d ' ' -f 3 <<<"$ssh_connection")"
    echo "addresses=$(hostname -I)"
    [ ! -d /run/systemd/system ] || echo systemd=yes
    [ ! -x /usr/bin/gantry ] || [ ! -e $units/gantry-agent.service ] || echo installed=yes
    [ ! -e /etc/gantry/release.pub ] || echo release_keys=yes
    if grep -qw overlay /proc/filesystems || modprobe -n overlay 2>/dev/null; then echo overlay=yes; fi
    echo "controllers=$(cat /sys/fs/cgroup/cgroup.controllers 2>/dev/null || awk '$3 == "cgroup" { printf "%s,", $4 }' /proc/mounts)"
    for protocol in tcp udp; do
        printf '%s=' $protocol
        { cat /proc/net/$protocol /proc/net/${protocol}6 2>/dev/null || true; } | while read -r _ address _ state _; do
            case $protocol$state in tcp0A | udp07) printf '%d ' "0x${address##*:}" ;; esac
        done
        echo
    done
    for role in server agent; do
        certificate $role
        echo "$role.listen=$(setting $role listen '')"
        ! systemctl is-active --quiet gantry-$role 2>/dev/null || echo "$role.active=yes"
        dir=$(data_dir $role)
        echo "$role.dir=$dir"
        until [ -e "$dir" ]; do dir=$(dirname "$dir"); done
        echo "$role.disk=$(df -B1 --output=fstype,avail "$dir" | tail -n 1)"
    done
    [ ! -d "$(dirname "$(data_dir server)")/dev-context" ] || echo dev=yes
    ! grep -qs '"duplicate_named": *"' "$(data_dir agent)/identity/rejected.json" || echo agent.duplicate=yes
    for server; do
        address=${server%:*}
        if timeout 3 bash -c ': <"/dev/tcp/$1/$2"' - "${address//[][]/}" "${server##*:}" 2>/dev/null; then
            echo reaches_server=yes
            break
        fi
    done
}

apt_install() { apt-get -o DPkg::Lock::Timeout=300 install -y -qq --no-install-recommends "$@" </dev/null >&2; }

# The same packages as in deploy/debian/control.
install_dependencies() {
    local package missing=()
    for package in nftables passwd procps ca-certificates; do
        [ "$(dpkg-query -W -f '${db:Status-Status}' $package 2>/dev/null)" = installed ] || missing+=("$package")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    # A new machine may have no package lists. If the update fails, the installation reports what is missing.
    apt-get update -qq </dev/null >&2 || true
    apt_install "${missing[@]}"
}

# receive FILE SIZE: saves stdin in a file that is deleted on exit.
receive() {
    received=$1
    trap 'rm -f "$received"' EXIT
    cat >"$received"
    [ "$(stat -c %s "$received")" = "$2" ] || fail "the copy is incomplete"
}

# install_package SIZE
install_package() {
    lock
    receive "$(mktemp /var/tmp/gantry-XXXXXX.deb)" "$1"
    chmod 644 "$received"
    [ "$(dpkg-deb --field "$received" Package)" = gantry ] || fail "the file is not a package of Gantry"
    install_dependencies
    apt_install --reinstall --allow-downgrades "$received"
}

# install_binary SIZE [UNIT CONTENT]...
install_binary() {
    lock
    receive /usr/bin/.gantry.received "$1"
    chmod 755 "$received"
    "$received" --version >/dev/null || fail "this binary does not run there; use --package with a build for that distribution"
    install_dependencies
    sync "$received"
    mv "$received" /usr/bin/gantry
    if [ "$(dpkg-query -W -f '${db:Status-Status}' gantry 2>/dev/null)" != installed ]; then
        shift
        while [ $# -gt 0 ]; do
            printf %s "$2" >"$units/$1"
            sync "$units/$1"
            shift 2
        done
    fi
    getent passwd gantry-server >/dev/null ||
        useradd --system --user-group --home-dir /nonexistent --shell /usr/sbin/nologin gantry-server
    systemctl daemon-reload
}

# pin_release_keys FILE KEYS
pin_release_keys() {
    lock
    mkdir -p "$(dirname "$1")"
    printf %s "$2" >"$1.new"
    sync "$1.new"
    mv "$1.new" "$1"
}

# Prints the end of a unit's log, without lines that repeat apart from their time.
log() { journalctl --quiet --no-pager --output cat --lines 8 "_SYSTEMD_UNIT=gantry-$1.service" </dev/null | uniq -f 1; }

start() {
    systemctl enable --quiet "gantry-$1"
    systemctl start "gantry-$1" || fail "$(log "$1")"
}

restart_agent() { systemctl try-restart gantry-agent || fail "$(log agent)"; }

# configure ROLE KEY VALUE: sets a key, unless the operator has.
configure() {
    local file=/etc/gantry/$1.yaml marker='# set by gantry node add'
    mkdir -p /etc/gantry
    touch "$file"
    # The second command adds a missing final newline.
    sed -i -e "/^$2: .* $marker\$/d" -e '$a\' "$file"
    grep -q "^$2:" "$file" || echo "$2: $3 $marker" >>"$file"
    sync "$file"
}

# The unit creates only the default directory, and the server may not create another.
create_server_dir() { [ -e "$(data_dir server)" ] || install -d -m 700 -o gantry-server -g gantry-server "$(data_dir server)"; }

# join ROLE SERVERS TOKEN SECONDS CERTIFICATE: starts the unit and waits for a new identity. CERTIFICATE is the line that `facts` printed,
# if any. A unit that ends up without any identity is left disabled.
join() {
    local role=$1 unit=gantry-$1 file before pid end
    lock
    end=$((SECONDS + $4))
    # Another command, or an interrupted one, may have finished since.
    before=$(certificate "$role")
    if [ -n "$before" ] && [ "$before" != "$5" ]; then
        start "$role"
        echo "$before"
        return
    fi
    file=$(identity "$role")
    before=$(cksum "$file" 2>/dev/null || true)
    configure "$role" join "$2"
    configure "$role" token-file "/etc/gantry/$role.token"
    token_file=$(setting "$role" token-file '')
    trap 'rm -f "$token_file"' EXIT
    rm -f "$token_file"
    (umask 077 && printf '%s\n' "$3" >"$token_file")
    if [ "$role" = server ]; then
        chown gantry-server "$token_file"
        create_server_dir
    fi
    systemctl enable --quiet "$unit"
    if systemctl restart "$unit" 2>/dev/null; then
        pid=$(systemctl show --value -p MainPID "$unit")
        while [ "$(cksum "$file" 2>/dev/null)" = "$before" ] && [ $SECONDS -lt $end ] && [ -e "/proc/$pid" ]; do sleep 0.1; done
    fi
    if [ "$(cksum "$file" 2>/dev/null)" = "$before" ]; then
        log "$role" >&2
        [ -n "$before" ] || systemctl disable --quiet --now "$unit"
        exit 1
    fi
    certificate "$role"
}

# init ARGUMENT...: creates a cluster. Root's admin identity on this machine issues the caller's token.
init() {
    lock
    create_server_dir
    gantry cluster init --data-dir "$(data_dir server)" "$@" >/dev/null
}

admin_token() {
    local end=$((SECONDS + $1)) result
    # A server that has just started has yet to elect itself.
    until result=$(gantry cluster token create admin --single-use --ttl 10m --output name 2>&1); do
        [[ $SECONDS -lt $end && $result != *"no cluster identity"* ]] || fail "$result"
        sleep 0.2
    done
    echo "token=$(grep ^GNTRY <<<"$result")"
    echo "status=$(gantry cluster status --output json | tr -d '\n')"
}
