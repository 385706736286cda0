"""Records what a container sees of its network.

    probe.py serve            answers TCP and UDP with its host name and the address of the sender
    probe.py identify         prints the container's host name and addresses
    probe.py SERVICE PEER…    prints facts about the container, and about its connections to the peers
"""

import ipaddress
import json
import pathlib
import socket
import socketserver
import subprocess
import sys
import threading

import dns.message
import dns.query
import dns.rcode

PORT = 7000
GROUP = "239.6.7.8"
TIMEOUT_S = 3
NAMES = ["plain", "PLAIN", "plain.", "probe-plain-1", "plain.probe_default", "probe-plain-1.probe_default", "named", "host", "container", "alias",
         "static", "both", "scaled", "probe-scaled-2", "starting", "stopped"]


class Stream(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.recv(1)
        self.request.sendall(f"{socket.gethostname()} sees {self.client_address[0]}".encode())


class Datagram(socketserver.BaseRequestHandler):
    def handle(self):
        self.request[1].sendto(f"{socket.gethostname()} sees {self.client_address[0]}".encode(), self.client_address)


def serve():
    udp = socketserver.UDPServer(("", PORT), Datagram)
    udp.socket.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(GROUP) + bytes(4))
    threading.Thread(target=udp.serve_forever).start()
    socketserver.ThreadingTCPServer(("", PORT), Stream).serve_forever()


def ip(*arguments):
    return json.loads(subprocess.check_output(["ip", "-4", "-json", *arguments]))


def interfaces():
    return [(link["ifname"], ipaddress.ip_interface(f"{entry['local']}/{entry['prefixlen']}"))
            for link in ip("address") for entry in link["addr_info"] if entry["local"] != "127.0.0.1"]


def gateway():
    return ip("route", "show", "default")[0]["gateway"]


def resolve(name):
    return sorted({entry[4][0] for entry in socket.getaddrinfo(name, None)})


def succeeds(*command):
    return subprocess.run(command, capture_output=True).returncode == 0


def exchange(host, kind, port=PORT, source=""):
    with socket.socket(type=kind) as client:
        client.settimeout(TIMEOUT_S)
        client.bind((source, 0))
        client.connect((host, port))
        client.send(b"?")
        return f"{client.recv(100).decode()}, sent from {client.getsockname()[0]}"


def reaches_others(address):
    """Returns whether another container answers a datagram to a multicast or broadcast address."""
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(TIMEOUT_S)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        client.sendto(b"?", (address, PORT))
        while client.recv(100).decode().startswith(socket.gethostname()):
            pass
        return True


def can_bind(name):
    """Returns whether one of the addresses of a name is local."""
    return any(attempt(lambda: socket.create_server((address, 0)).close()) is None for address in resolve(name))


def query(name, kind, send=dns.query.udp):
    response = send(dns.message.make_query(name, kind), "127.0.0.11", timeout=TIMEOUT_S)
    return [dns.rcode.to_text(response.rcode()), *(f"TTL {records.ttl}" for records in response.answer)]


def lines(path):
    return [" ".join(line.split()) for line in pathlib.Path(path).read_text().splitlines() if line and not line.startswith("#")]


def route(entry):
    destination = entry["dst"] if entry["dst"] == "default" else f"/{ipaddress.ip_network(entry['dst']).prefixlen}"
    return f"{destination} via a gateway" if "gateway" in entry else destination


def accepts_as_gateway(peer):
    return succeeds("ip", "route", "replace", "192.0.2.0/24", "via", resolve(peer)[0]) and succeeds("ip", "route", "delete", "192.0.2.0/24")


def reverse(address):
    return socket.gethostbyaddr(address)[0]


def source_seen_by(peer):
    return exchange(peer, socket.SOCK_STREAM).split()[2].rstrip(",")


def attempt(observe):
    try:
        return observe()
    except (OSError, dns.exception.Timeout) as error:
        return type(error).__name__


def own_facts(service):
    return {
        "host name": socket.gethostname,
        "fully qualified host name": socket.getfqdn,
        "addresses of the host name": lambda: resolve(socket.gethostname()),
        "interfaces": lambda: sorted({name for name, _ in interfaces()}),
        "addresses": lambda: [str(address.ip) for _, address in interfaces()],
        "prefix lengths": lambda: sorted(address.network.prefixlen for _, address in interfaces()),
        "MTU": lambda: sorted({link["mtu"] for link in ip("address") if link["ifname"] != "lo"}),
        "routes": lambda: sorted(map(route, ip("route"))),
        "gateway is in a connected subnet": lambda: any(ipaddress.ip_address(gateway()) in address.network for _, address in interfaces()),
        "gateway answers a ping": lambda: succeeds("busybox", "ping", "-c1", f"-W{TIMEOUT_S}", gateway()),
        "can bind its service's name": lambda: can_bind(service),
        "connection to its host name": lambda: exchange(resolve(socket.gethostname())[0], socket.SOCK_STREAM),
        "multicast": lambda: reaches_others(GROUP),
        "broadcast": lambda: reaches_others("255.255.255.255"),
    }


def resolver_facts():
    return {
        "/etc/resolv.conf": lambda: [line for line in lines("/etc/resolv.conf") if line.startswith("nameserver") or "ndots" in line],
        "/etc/hosts": lambda: lines("/etc/hosts"),
        "A record over UDP": lambda: query("plain", "A"),
        "A record over TCP": lambda: query("plain", "A", dns.query.tcp),
        "AAAA record": lambda: query("plain", "AAAA"),
        "connection to stopped": lambda: exchange("stopped", socket.SOCK_STREAM),
        **{f"addresses of {name}": lambda name=name: resolve(name) for name in NAMES},
    }


def peer_facts(peer):
    return {
        "TCP": lambda: exchange(peer, socket.SOCK_STREAM),
        "UDP": lambda: exchange(peer, socket.SOCK_DGRAM),
        "closed TCP port": lambda: exchange(peer, socket.SOCK_STREAM, PORT + 1),
        "closed UDP port": lambda: exchange(peer, socket.SOCK_DGRAM, PORT + 1),
        "ping": lambda: succeeds("busybox", "ping", "-c1", f"-W{TIMEOUT_S}", peer),
        "reverse lookup": lambda: reverse(resolve(peer)[0]),
        "addresses of the reverse lookup": lambda: resolve(reverse(resolve(peer)[0])),
        "source is an address of the own reverse lookup": lambda: source_seen_by(peer) in resolve(reverse(source_seen_by(peer))),
        "is in a connected subnet": lambda: any(ipaddress.ip_address(resolve(peer)[0]) in address.network for _, address in interfaces()),
        "is accepted as a gateway": lambda: accepts_as_gateway(peer),
    }


def observe(service, *peers):
    facts = own_facts(service) | (resolver_facts() if service == "plain" else {})
    for peer in peers:
        facts |= {f"{peer}: {name}": fact for name, fact in peer_facts(peer).items()}
    return {name: attempt(fact) for name, fact in facts.items()}


match sys.argv[1:]:
    case ["serve"]:
        serve()
    case ["identify"]:
        print(json.dumps([socket.gethostname(), *(str(address.ip) for _, address in interfaces())]))
    case arguments:
        print(json.dumps(observe(*arguments)))
