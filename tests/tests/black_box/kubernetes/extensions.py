"""The servers of extensions.rs: a conversion and admission webhook on port 8441, and an aggregated API server on port 8442."""

import base64
import http.server
import json
import pathlib
import ssl
import threading
import urllib.parse

VERSION = "remote.example.com/v1"
ROOT = f"/apis/{VERSION}"

# The stored objects of the type Note, by their paths.
notes = {}


def convert(target, version):
    """Version v1 has `address`, and v2 has `host` and `port`."""
    if version.endswith("/v2"):
        target["host"], target["port"] = target.pop("address").split(":")
    else:
        target["address"] = f"{target.pop('host')}:{target.pop('port')}"
    return target | {"apiVersion": version}


class Handler(http.server.BaseHTTPRequestHandler):
    def body(self):
        return json.loads(self.rfile.read(int(self.headers["content-length"])))

    def target(self):
        return urllib.parse.unquote(self.path.partition("?")[0])

    def do_POST(self):
        review = self.body()
        if review["kind"] == "Note":
            metadata = review["metadata"]
            metadata |= {"uid": f"uid-{metadata['name']}", "resourceVersion": "1"}
            notes[f"{self.target()}/{metadata['name']}"] = review
            return self.respond(review)
        request = review.pop("request")
        if review["kind"] == "ConversionReview":
            converted = [convert(target, request["desiredAPIVersion"]) for target in request["objects"]]
            response = {"result": {"status": "Success"}, "convertedObjects": converted}
        else:
            patch = [{"op": "replace", "path": "/host", "value": request["object"]["host"].lower()}]
            response = {"allowed": True, "patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(patch).encode()).decode()}
        self.respond(review | {"response": response | {"uid": request["uid"]}})

    def do_GET(self):
        path = self.target()
        if path == ROOT:
            callers = {"name": "callers", "singularName": "caller", "namespaced": False, "kind": "Caller", "verbs": ["get"]}
            stored = {"name": "notes", "singularName": "note", "namespaced": True, "kind": "Note", "verbs": ["create", "delete", "get", "list"]}
            self.respond({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": VERSION, "resources": [callers, stored]})
        elif path == "/openapi/v2":
            kinds = [{"group": "remote.example.com", "version": "v1", "kind": "Caller"}]
            caller = {"type": "object", "properties": {"user": {"type": "string", "description": "Who asks"}}}
            self.respond({"swagger": "2.0", "paths": {}, "definitions": {"Caller": caller | {"x-kubernetes-group-version-kind": kinds}}})
        elif path == f"{ROOT}/callers/moved":
            self.send_response(307)
            self.send_header("location", f"{ROOT}/callers/me")
            self.send_header("content-length", 0)
            self.end_headers()
        elif path.endswith("/notes"):
            items = [note for key, note in notes.copy().items() if path == f"{ROOT}/notes" or key.startswith(path)]
            self.respond({"kind": "NoteList", "apiVersion": VERSION, "metadata": {}, "items": items})
        elif "/notes/" in path:
            self.respond(notes.get(path, {}), 200 if path in notes else 404)
        elif self.path == "/apis/external.metrics.k8s.io/v1beta1/namespaces/default/queue?labelSelector=name%3Dmail":
            self.respond({"kind": "ExternalMetricValueList", "items": [{"metricName": "queue", "value": "30"}]})
        elif self.path == "/apis/external.metrics.k8s.io/v1beta1":
            resource = {"name": "queue", "singularName": "", "namespaced": True, "kind": "ExternalMetricValueList", "verbs": ["get"]}
            self.respond({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": self.path[6:], "resources": [resource]})
        else:
            self.respond({"kind": "Caller", "apiVersion": VERSION, "metadata": {"name": "me"}, "user": self.headers["x-remote-user"]})

    def do_PATCH(self):
        notes[self.target()]["metadata"] |= self.body()["metadata"]
        self.respond(notes[self.target()])

    def do_DELETE(self):
        self.body()
        self.respond(notes.pop(self.target(), {}))

    def respond(self, document, code=200):
        body = json.dumps(document).encode()
        self.send_response(code)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", len(body))
        self.end_headers()
        self.wfile.write(body)


for port in 8441, 8442:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("own.pem", "key.pem")
    if port == 8442:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations("front-proxy.pem")
    server = http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever).start()
pathlib.Path("listening").touch()
