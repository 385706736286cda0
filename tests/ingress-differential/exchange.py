"""The client and the backends. They write bytes as a case gives them, and describe what they receive as a flat dictionary."""

import contextlib
import dataclasses
import hashlib
import io
import re
import socket
import ssl
import subprocess
import threading

TIMEOUT_S = 5
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.check_hostname = False
TLS.verify_mode = ssl.CERT_NONE


def message(first_line, headers, body=b""):
    return "\r\n".join([first_line, *headers, "", ""]).encode("latin-1") + body


def response(status=200, headers=(), body=b"ok"):
    return message(f"HTTP/1.1 {status} Status", ["Content-Type: text/plain", f"Content-Length: {len(body)}", *headers], body)


@dataclasses.dataclass
class Case:
    """A request, and the backend's response. `{host}` in the target and in `host` stands for that of the site."""

    name: str
    method: str = "GET"
    target: str = "/"
    version: str = "1.1"
    host: str = "{host}"
    headers: tuple = ()
    body: bytes = b""
    reply: bytes = response()
    backend_closes: bool = False
    site: str = "plain"
    is_tls: bool = False
    oracle: str = None

    def all_headers(self):
        """Go's HTTP client asks for gzip if the request does not say what it accepts. One case leaves that to it."""
        return [*self.headers, *([] if self.name == "no Accept-Encoding" else ["Accept-Encoding: identity"])]


def read_fields(stream):
    """Returns the values of each name in lower case, and the names as they were written."""
    fields = {}
    names = []
    while line := stream.readline().rstrip(b"\r\n"):
        name, _, value = line.decode("latin-1").partition(":")
        fields.setdefault(name.lower(), []).append(value.strip(" \t"))
        names.append(name)
    return fields, names


def read_exactly(stream, length):
    data = stream.read(length)
    if len(data) < length:
        raise ValueError("truncated")
    return data


def read_body(stream, fields):
    """Returns the body and the trailers of a message that is delimited by its head."""
    if "transfer-encoding" not in fields:
        return read_exactly(stream, int(fields.get("content-length", ["0"])[0])), {}
    body = b""
    while length := int(stream.readline().split(b";")[0], 16):
        body += read_exactly(stream, length + 2)[:-2]
    return body, read_fields(stream)[0]


def describe(side, fields, names, body, trailers):
    """The effect of `Connection` is observed instead of its value."""
    seen = {f"{side} header {name}": values for name, values in fields.items() if name not in ("connection", "date")}
    seen[f"{side} spelling"] = next((name for name in names if name.lower() == "x-mixed-case"), None)
    seen[f"{side} body"] = body if len(body) < 32 else f"{len(body)} bytes, {hashlib.sha256(body).hexdigest()[:8]}"
    seen[f"{side} trailers"] = trailers
    return seen


class Backends:
    """Servers that answer with the reply of the current case. Cases run one at a time."""

    def __init__(self, ports):
        self.case = None
        self.seen = {}
        for port in ports:
            threading.Thread(target=self.accept, args=[socket.create_server(("", port))], daemon=True).start()

    def accept(self, listener):
        while True:
            threading.Thread(target=self.serve, args=[listener.accept()[0]], daemon=True).start()

    def serve(self, connection):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with connection, connection.makefile("rb") as stream, contextlib.suppress(OSError, ValueError):
            while self.answer(connection, stream):
                pass

    def answer(self, connection, stream):
        """Answers one request, and returns whether the connection stays open."""
        method, target, version = stream.readline().decode("latin-1").rstrip().split(" ")
        fields, names = read_fields(stream)
        if "expect" in fields:
            connection.sendall(message("HTTP/1.1 100 Continue", []))
        body, trailers = read_body(stream, fields)
        case = self.case
        if re.fullmatch("[0-9a-f]{32}", ",".join(fields.get("x-request-id", []))):
            fields["x-request-id"] = "generated"
        self.seen.update(describe("request", fields, names, body, trailers), method=method, target=target, version=version,
                         backend=connection.getsockname()[1], pooled=fields.get("connection") != ["close"])
        if "upgrade" in fields and "upgrade" in str(fields.get("connection")).lower() and target == "/socket":
            connection.sendall(message("HTTP/1.1 101 Switching Protocols", ["Connection: Upgrade", f"Upgrade: {fields['upgrade'][0]}"], b"hello\n"))
            connection.sendall(stream.readline().upper())
            return False
        connection.sendall(case.reply[:case.reply.index(b"\r\n\r\n") + 4] if method == "HEAD" else case.reply)
        return not case.backend_closes

    def observe(self, address, oracle, case):
        """Sends a request through a proxy, and returns what the backend and the client have received."""
        self.case = case
        self.seen = {}
        send = send_http2 if case.version == "2" else send_http1
        try:
            seen = send(address, f"{case.site}.{oracle}.test", case)
        except TimeoutError:
            seen = {"status": "timeout"}
        except (OSError, ValueError, IndexError):
            seen = {"status": "aborted"}
        # Debian's nginx lacks the module with which ingress-nginx removes this.
        if seen.get("response header server") == ["nginx"]:
            del seen["response header server"]
        # The pages of the proxies themselves differ.
        if not self.seen or (seen["status"] in (500, 502) and f" {seen['status']} ".encode() not in case.reply[:13]):
            seen = {key: seen.get(key) for key in ("status", "response header location")}
        return {**self.seen, **seen}


def send_http1(address, host, case):
    connection = socket.create_connection((address, 443 if case.is_tls else 80), TIMEOUT_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if case.is_tls:
        connection = TLS.wrap_socket(connection, server_hostname=host)
    hosts = [f"Host: {case.host.format(host=host, HOST=host.upper())}"] if case.host else []
    first_line = f"{case.method} {case.target.replace('{host}', host)} HTTP/{case.version}"
    with connection, connection.makefile("rb") as stream:
        # A proxy may answer and close before it has read everything.
        with contextlib.suppress(ConnectionError):
            connection.sendall(message(first_line, hosts + case.all_headers(), case.body))
        seen = read_response(stream, case)
        if seen["status"] == 101:
            connection.sendall(b"ping\n")
            seen["tunnel"] = stream.readline() + stream.readline()
            return seen
        seen["keep-alive"] = False
        with contextlib.suppress(OSError):
            connection.sendall(message("GET / HTTP/1.1", ["Host: unknown.test"]))
            seen["keep-alive"] = stream.readline().startswith(b"HTTP/")
        return seen


def read_response(stream, case):
    interim = []
    while (status := int(stream.readline().split()[1])) in (100, 102, 103):
        read_fields(stream)
        interim += [status] if status != 100 else []
    fields, names = read_fields(stream)
    if case.method == "HEAD" or status in (101, 204, 304):
        content = b"", {}
    elif fields.keys() & {"content-length", "transfer-encoding"}:
        content = read_body(stream, fields)
    else:
        content = stream.read(), {}
    # Go sends a length instead of chunks if the whole body has arrived in time.
    if b"content-length" not in case.reply.lower():
        fields = {name: values for name, values in fields.items() if name not in ("content-length", "transfer-encoding")}
    return {"status": status, "interim": interim, **describe("response", fields, names, *content)}


def send_http2(address, host, case):
    command = ["curl", "-sik", "--http2", "--noproxy", "*", "--path-as-is", "--max-time", str(TIMEOUT_S), "-X", case.method,
               "--resolve", f"{host}:443:{address}", f"https://{host}{case.target}", *(["-T", "-"] if case.body else [])]
    for header in case.all_headers():
        command += ["-H", header]
    output = subprocess.run(command, input=case.body, capture_output=True).stdout
    return {**read_response(io.BytesIO(output), case), "protocol": output.split()[0]}
