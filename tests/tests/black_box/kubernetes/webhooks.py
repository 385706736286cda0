"""Admission webhooks for webhooks.rs. Every argument is PORT:NAME, and serves NAME.pem with the key in key.pem."""

import base64
import http.server
import json
import pathlib
import ssl
import sys
import threading


def add(path, value):
    patch = [{"op": "add", "path": path, "value": value}]
    return {"patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(patch).encode()).decode()}


def respond(path, request):
    """`/append/X` appends X to the label `calls`. `/inject` adds a sidecar to pods. `/validate` denies or never answers,
    depending on the object's name."""
    metadata = (request["object"] or {}).get("metadata")
    if path.startswith("/append/") and metadata is not None:
        labels = metadata.get("labels", {})
        labels["calls"] = labels.get("calls", "") + path.removeprefix("/append/")
        return add("/metadata/labels", labels)
    if path == "/inject" and request["kind"]["kind"] == "Pod":
        variables = [{"name": "CREATOR", "value": request["userInfo"]["username"]}]
        main = request["object"]["spec"]["containers"][0]
        return add("/spec/containers/-", main | {"name": "sidecar", "env": variables})
    if path == "/validate" and request["name"] == "denied":
        return {"allowed": False, "status": {"code": 403, "message": f"saw {metadata['labels']['calls']}"}}
    if path == "/validate" and request["name"] == "hanging":
        pathlib.Path("hanging").touch()
        threading.Event().wait()
    return {}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["content-length"])))
        request = review.pop("request")
        review["response"] = {"uid": request["uid"], "allowed": True} | respond(self.path.split("?")[0], request)
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("content-length", len(body))
        self.end_headers()
        self.wfile.write(body)


for argument in sys.argv[1:]:
    port, name = argument.split(":")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{name}.pem", "key.pem")
    server = http.server.ThreadingHTTPServer(("127.0.0.1", int(port)), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever).start()
pathlib.Path("listening").touch()
