#!/usr/bin/env bash
# skopeo 1.22.0 ignores a login in Docker's config.json that has the fields `username` and `password` but no `auth`. It prints no warning,
# and continues anonymously. cosign 3.0.4 uses the same login, so one pipeline can sign an image and then fail to copy it.
#
# Output seen:
#   cosign, username and password: ci:example
#   skopeo, username and password: anonymous
#   skopeo, auth: ci:example
#
# Needs micromamba, conda-forge and python3.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y -p "$work/package" -c conda-forge skopeo=1.22.0 cosign=3.0.4 >/dev/null

HOME=$work DOCKER_CONFIG=$work NO_PROXY='*' python3 - <<'PYTHON'
import base64, http.server, json, pathlib, subprocess, threading

logins = []


class Registry(http.server.BaseHTTPRequestHandler):
    """Records the login of each request, and refuses it."""

    def do_GET(self):
        logins.append(base64.b64decode(self.headers.get("Authorization", "").removeprefix("Basic ")).decode().strip(":"))
        self.send_response(401)
        self.send_header("WWW-Authenticate", 'Basic realm="test"')
        self.end_headers()

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Registry)
threading.Thread(target=server.serve_forever, daemon=True).start()
host = f"127.0.0.1:{server.server_port}"
commands = {
    "cosign": ["download", "signature", f"{host}/app:1"],
    "skopeo": ["inspect", "--tls-verify=false", "--authfile", "config.json", f"docker://{host}/app:1"],
}


def sent_login(program, entry):
    logins.clear()
    pathlib.Path("config.json").write_text(json.dumps({"auths": {host: entry}}))
    subprocess.run([f"package/bin/{program}", *commands[program]], capture_output=True, timeout=60)
    login = max(logins) or "anonymous"
    print(f"{program}, {' and '.join(entry)}: {login}")
    return login


plain = {"username": "ci", "password": "example"}
assert sent_login("cosign", plain) == "ci:example"
assert sent_login("skopeo", plain) == "anonymous"
assert sent_login("skopeo", {"auth": base64.b64encode(b"ci:example").decode()}) == "ci:example"
PYTHON
