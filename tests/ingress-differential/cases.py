"""The requests and responses: lists of known corners, and generators that combine ordinary features."""

from exchange import Case, message, response

CHUNKED = "Transfer-Encoding: chunked"
SEGMENTS = ["a", "api", "%61pi", "b.txt", "", "", ".", "..", "%2e", "%2E%2e", "...", ".git", "a%2Fb", "a%2fb", "%7Euser", "~user", "a%20b", "a+b",
            "a%2Bb", "caf%c3%a9", "caf%C3%A9", "https:", "a;v=1", "@scope", "%40scope", "a=b,c", "100%25", "%252F", "a%3Fb", "(1)", "[1]"]
QUERIES = ["", "", "", "?a=1&a=2", "?b=2&a=1", "?q=a+b%20c", "?u=http://a//b/../c", "?%7e=%2f", "?a[]=1", "?flag", "?a=?"]
REQUEST_HEADERS = [
    "Accept: text/html, */*;q=0.8", "Accept-Language: de", "Authorization: Bearer token", "Cookie: a=1; b=2", "Cache-Control: no-cache",
    'If-None-Match: W/"1"', "Range: bytes=0-", "Origin: https://other.test", "Referer: http://other.test/a", "User-Agent: test/1", "Depth: 1",
    "Destination: http://other.test/a%20b", "X-List: 1", "X-List: 2", "X-Empty:", "X-Space:  a \t b ", "X-Latin: caf\xe9", "X_Token: 1",
    "X.Token: 1", "X-Request-ID: client-1", "Via: 1.1 other", "Keep-Alive: timeout=5", "CF-Connecting-IP: 192.0.2.1", "X-Long: " + "x" * 4000,
]
RESPONSE_HEADERS = [
    "Set-Cookie: a=1; Path=/; HttpOnly", "Set-Cookie: b=2; Domain=other.test", "Cache-Control: private", 'ETag: "1"', "Vary: Origin",
    "Vary: Cookie", "Server: backend/1", "X-Powered-By: PHP", "X_Token: 1", "X-Empty:", "X-Latin: caf\xe9", "Keep-Alive: timeout=5",
    "Link: </a.css>; rel=preload", 'WWW-Authenticate: Basic realm="a"', "X-Accel-Buffering: no", "X-Accel-Expires: 0", "Accept-Ranges: bytes",
    "Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT", "Location: /next", "Content-Security-Policy: " + "x" * 2000,
]


def chunks(body, size=1000, trailer=b""):
    parts = [body[start:start + size] for start in range(0, len(body), size)]
    return b"".join(b"%x\r\n%s\r\n" % (len(part), part) for part in parts) + b"0\r\n" + trailer + b"\r\n"


def ok(headers, body=b""):
    return message("HTTP/1.1 200 OK", ["Content-Type: text/plain", *headers], body)


def numbered(count, size=1):
    return [f"X-{index}: {'x' * size}" for index in range(count)]


def generated_path(random):
    target = "".join(f"/{segment}" for segment in random.choices(SEGMENTS, k=random.randint(1, 4))) + random.choice(QUERIES)
    return Case(target, target=target)


def generated_message(random):
    method = random.choice(["GET", "GET", "HEAD", "POST", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND"])
    status = random.choice([200, 200, 200, 201, 206, 301, 302, 307, 400, 401, 404, 418, 429, 500, 503])
    case = Case(f"{method} {status}", method, headers=random.sample(REQUEST_HEADERS, random.randint(0, 8)))
    if method not in ("GET", "HEAD", "OPTIONS"):
        body = random.randbytes(random.choice([1, 100, 8193, 70_000]))
        framing, case.body = random.choice([(f"Content-Length: {len(body)}", body), (CHUNKED, chunks(body, random.randint(500, 9000)))])
        case.headers.append(framing)
    body = random.randbytes(random.choice([0, 1, 4097, 70_000]))
    framing, body = random.choice([(f"Content-Length: {len(body)}", body), (CHUNKED, chunks(body, random.randint(500, 9000)))])
    headers = ["Content-Type: text/html", framing, *random.sample(RESPONSE_HEADERS, random.randint(0, 6))]
    case.reply = message(f"HTTP/1.1 {status} Status", headers, body)
    if random.random() < 0.2:
        case.site = "secure"
        case.is_tls = True
    return case


def targets():
    for target in ["/img/https://example.com/a%7Eb", "/bucket/a//b", "/api/v4/projects/a%2Fb", "//a", "/a|b", "/a^b", "/{a}", '/"a"', "/a\\b",
                   "/caf\xc3\xa9", "/a?", "/a?b;c", "/a?100%", "/a?b={c}|^`", '/a?b="c"', "/a?b=<c>", "/a?caf\xc3\xa9", "/100%", "/a%00",
                   "http://{host}/a?b"]:
        yield Case(target, target=target)
    for target in ["/app", "/app/", "/APP/a", "/apple", "/app/a//b?c=%2f", "/app/a%20b", "/app/%7Ea", "/app/a%2Fb", "/app/%40a", "/app/a%3Fb"]:
        yield Case(f"rewrite {target}", target=target, site="rewrite", oracle="nginx")
    for host in ["{HOST}", "{host}.", "{host}:80", "{host}:8080", "unknown.test", ""]:
        yield Case(f"host {host}", host=host)


def headers():
    for name in ["X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Port", "X-Forwarded-Proto", "X-Forwarded-Prefix", "X-Forwarded-Scheme",
                 "X-Forwarded-Tls-Client-Cert", "X-Real-IP", "X-Scheme", "X-Original-URI", "X_Forwarded_For", "Forwarded", "Proxy"]:
        yield Case(f"client's {name}", headers=[f"{name}: claim"])
    for lines in [["TE: trailers"], ["Proxy-Authorization: Basic YTpi"], ["Connection: X-Hop", "X-Hop: 1"], ["Cookie: a=1", "Cookie: b=2"],
                  ["X-Request-ID:"]]:
        yield Case(", ".join(lines), headers=lines)
    yield Case("no Accept-Encoding")
    yield Case("spelling", headers=["X-Mixed-Case: 1"], reply=response(headers=["X-Mixed-Case: 1"]))
    yield Case("no Content-Type", reply=message("HTTP/1.1 200 OK", ["Content-Length: 6"], b"<html>"))
    yield Case("X-Accel-Redirect", reply=response(headers=["X-Accel-Redirect: /closed"]))


def limits():
    for count, size in [(90, 1), (150, 1), (1, 3000), (3, 8000), (1, 20_000), (1, 200_000), (300, 1)]:
        yield Case(f"request with {count} headers of {size} bytes", headers=numbered(count, size))
        yield Case(f"response with {count} headers of {size} bytes", reply=response(headers=numbered(count, size)))
    for size in (8000, 20_000):
        yield Case(f"target of {size} bytes", target="/" + "x" * size)
    for size in (1 << 20, (1 << 20) + 1):
        yield Case(f"body of {size} bytes", "POST", headers=[f"Content-Length: {size}"], body=b"x" * size)
        yield Case(f"chunks of {size} bytes", "POST", headers=[CHUNKED], body=chunks(b"x" * size, 60_000))


def framing():
    for method in ("GET", "POST", "DELETE", "MKCOL"):
        yield Case(f"{method} without a length", method)
        yield Case(f"{method} with length 0", method, headers=["Content-Length: 0"])
        yield Case(f"{method} with a body", method, headers=["Content-Length: 2"], body=b"{}")
        yield Case(f"{method} with chunks", method, headers=[CHUNKED], body=chunks(b"{}"))
    yield Case("Expect", "PUT", headers=["Expect: 100-continue", "Content-Length: 2"], body=b"{}")
    yield Case("response with trailers", headers=["TE: trailers"], reply=ok([CHUNKED, "Trailer: X-Sum"], chunks(b"ok", trailer=b"X-Sum: 1\r\n")))
    yield Case("response until the end", reply=ok([], b"ok"), backend_closes=True)
    yield Case("response of HTTP/1.0", reply=response().replace(b"1.1", b"1.0"), backend_closes=True)
    yield Case("response without a reason", reply=response().replace(b" Status", b""))
    yield Case("response with line feeds", reply=response().replace(b"\r", b""))
    yield Case("early hints", reply=message("HTTP/1.1 103 Early Hints", ["Link: </a.css>"]) + response(), oracle="traefik")
    for status in (204, 304):
        yield Case(f"status {status}", reply=message(f"HTTP/1.1 {status} Status", ['ETag: "1"']))


def connections():
    for version in ("1.0", "1.1"):
        for lines in ([], ["Connection: close"], ["Connection: keep-alive"]):
            yield Case(f"HTTP/{version} {lines}", version=version, headers=lines)
            yield Case(f"HTTP/{version} {lines}, chunks", version=version, headers=lines, reply=ok([CHUNKED], chunks(b"x" * 9000)))
    yield Case("backend closes", reply=response(headers=["Connection: close"]), backend_closes=True)
    http2 = {"version": "2", "site": "secure", "is_tls": True}
    yield Case("HTTP/2", target="/a//%7e", headers=["Cookie: a=1", "Cookie: b=2"], **http2)
    yield Case("HTTP/2 upload", "PUT", "/file", body=b"x" * 70_000, **http2)
    yield Case("HTTP/2 with 150 headers", headers=numbered(150), **http2)


def upgrades():
    for options, protocol in [("Upgrade", "websocket"), ("keep-alive, Upgrade", "WebSocket"), ("Upgrade", "SPDY/3.1")]:
        lines = [f"Connection: {options}", f"Upgrade: {protocol}", "Sec-WebSocket-Version: 13"]
        yield Case(f"{protocol} accepted", target="/socket", headers=lines)
        yield Case(f"{protocol} with TLS", target="/socket", headers=lines, site="secure", is_tls=True)
        yield Case(f"{protocol} declined", headers=lines, reply=response(403))


def redirects():
    for method, target in [("GET", "/"), ("DELETE", "/a?b=%2f"), ("GET", "/img/https://example.com/a%7Eb")]:
        yield Case(f"{method} {target} without TLS", method, target, site="secure")
    for location in ["http://10.77.0.4:8001/a", "//other.test/a", "../a", "/a%2fb?c"]:
        yield Case(f"to {location}", reply=response(302, [f"Location: {location}"]))


def errors():
    yield Case("connection refused", target="/closed")
    yield Case("no response", reply=b"", backend_closes=True)
    yield Case("truncated body", reply=ok(["Content-Length: 9"], b"ok"), backend_closes=True)
    yield Case("truncated chunks", reply=ok([CHUNKED], b"2\r\nok\r\n"), backend_closes=True)
    yield Case("two hosts", headers=["Host: other.test"])
    yield Case("invalid length", "POST", headers=["Content-Length: x"])
    yield Case("space in the target", target="/a b")
    yield Case("TRACE", "TRACE")


FIXED = {suite.__name__: suite for suite in (targets, headers, limits, framing, connections, upgrades, redirects, errors)}
GENERATED = {"paths": generated_path, "messages": generated_message}
