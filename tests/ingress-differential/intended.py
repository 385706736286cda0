"""The intended differences, which docs/reference/ingress/migration.md lists. Each function's docstring is its reason."""

import re
import urllib.parse


def is_one_of(difference, *patterns):
    """Matches the start of the line that `run` would print."""
    return any(re.match(pattern, str(difference)) for pattern in patterns)


def normalized(target):
    """RFC 3986, 6.2.2, with merged slashes. Returns None if the path leaves the root."""
    path, mark, query = target.partition("?")
    path = re.sub("%..", lambda match: urllib.parse.quote(urllib.parse.unquote_to_bytes(match[0]), safe=""), path)
    segments = re.sub("[\x80-\xff]", lambda match: f"%{ord(match[0]):X}", path).split("/")
    kept = []
    for segment in segments:
        if segment == ".." and not kept:
            return None
        if segment == "..":
            kept.pop()
        elif segment not in ("", "."):
            kept.append(segment)
    return "/" + "/".join(kept + [""] * (segments[-1] in ("", ".", ".."))) + mark + query


def ambiguous_paths(difference):
    """A path that could select another rule is normalized, and an invalid target is rejected"""
    target = difference.case.target
    path = target.partition("?")[0]
    if (difference.aspect, difference.actual) == ("status", 400):
        return "%00" in path or re.search('["<>]', target) or normalized(target) is None
    patterns = {"nginx": r"^//|^/%61pi(/|$)|/(\.|%2e){1,2}(/|$)|[\x80-\xff]", "traefik": r"/(\.|%2e){1,2}$"}
    is_ambiguous = re.search(patterns[difference.oracle], path, re.IGNORECASE)
    return difference.aspect == "target" and is_ambiguous and difference.actual == normalized(target)


def reserved_characters(difference):
    """Reserved characters are neither encoded nor decoded"""
    target = difference.case.target
    if difference.oracle == "traefik":
        return difference.aspect == "target" and difference.actual == target and re.search(r'[|^{"\\]|\?.*;', target)
    # For nginx, `..` removes only what follows an encoded slash.
    return is_one_of(difference, r"rewrite /app(\S*%(2F|40)\S*): target: .* gantry '\1'", r"(?i).*%2f.*/(\.|%2e){2}\S*: (backend|status)")


def claims_of_clients(difference):
    """A client's own forwarding headers are removed"""
    return is_one_of(difference, r"client's \S+: request header \S+ \w+ \['claim'\], gantry None")


def forwarding_headers(difference):
    """The forwarding headers describe the URL that the client has requested, and no node"""
    return is_one_of(
        difference,
        r".*: request header x-forwarded-server: traefik .* gantry None",
        r".*: request header x-forwarded-proto: traefik \['ws(s?)'\], gantry \['http\1'\]",
        r"host \S+: request header x-forwarded-port: nginx \['80'\], gantry \['8080'\]",
    )


def spelling(difference):
    """Headers are spelled as in HTTP/2"""
    return is_one_of(difference, r"spelling: \w+ spelling: .* gantry 'x-mixed-case'", r"Cookie.*: request header cookie: .* gantry \['a=1; b=2'\]")


def connections(difference):
    """What concerns one connection is negotiated for each side"""
    return is_one_of(
        difference,
        r".*: request header (x-hop|proxy-authorization): nginx .* gantry None",
        r".*: request header te: nginx None, gantry \['trailers'\]",
        r"response with trailers: response trailers: nginx \{\}",
        r"(DELETE|GET|MKCOL) with length 0: request header content-length: traefik None, gantry \['0'\]",
        r"POST without a length: request header content-length: nginx None, gantry \['0'\]",
        r"(Expect|no Accept-Encoding): request header (expect|accept-encoding): traefik .* gantry None",
        r"early hints: interim: traefik \[103\], gantry \[\]",
        r"GET with chunks: request header (content-length|transfer-encoding): traefik",
    )


def limits(difference):
    """The limits of heads are the same for all rules"""
    return is_one_of(
        difference,
        r"request with (150 headers|300 headers|1 headers of 200000).*: status: .* gantry 431",
        r"response with (300 headers|1 headers of 200000).*: status: .* gantry 502",
        r"(request with|response with|target).* of (8000|20000) bytes: status: nginx (400|414|502), gantry 200",
    )


def upgrades(difference):
    """Only WebSocket is upgraded by default"""
    return is_one_of(difference, r"SPDY.*: (status: \w+ 101, gantry 200|request header upgrade: .* gantry None)")


def internal_redirects(difference):
    """A backend cannot send a request to another rule"""
    # Both answer 502: nginx because the case names a closed port, and Gantry because it refuses the redirect.
    return (difference.oracle, difference.case.name) == ("nginx", "X-Accel-Redirect") and difference.aspect != "status"


DIFFERENCES = [ambiguous_paths, reserved_characters, claims_of_clients, forwarding_headers, spelling, connections, limits, upgrades,
               internal_redirects]


def reason(difference):
    return next((check.__doc__ for check in DIFFERENCES if check(difference)), None)
