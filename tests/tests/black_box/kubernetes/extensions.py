"""The servers of extensions.rs: a conversion and admission webhook on port 8441, and an aggregated API server on port 8442."""

import base64
import http.server
import json
import pathlib
import ssl
import threading


def convert(target, version):
    """Version v1 has `address`, and v2 has `host` and `port`."""
    if version.endswith("/v2"):
        target["host"], target["port"] = target.pop("address").split(":")
    else:
        target["address"] = f"{target.pop('host')}:{target.pop('port')}"
    return target | {"apiVersion": version}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["content-length"])))
        request = review.pop("request")
        if review["kind"] == "ConversionReview":
            converted = [convert(target, request["desiredAPIVersion"]) for target in request["objects"]]
            response = {"result": {"status": "Success"}, "convertedObjects": converted}
        else:
            patch = [{"op": "replace", "path": "/host", "value": request["object"]["host"].lower()}]
            response = {"allowed": True, "patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(patch).encode()).decode()}
        self.respond(review | {"response": response | {"uid": request["uid"]}})

    def do_GET(self):
        version = "remote.example.com/v1"
        if self.path == f"/apis/{version}":
            resource = {"name": "callers", "singularName": "caller", "namespaced": False, "kind": "Caller", "verbs": ["get"]}
            self.respond({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": [resource]})
        elif self.path == "/apis/external.metrics.k8s.io/v1beta1/namespaces/default/queue?labelSelector=name%3Dmail":
            self.respond({"kind": "ExternalMetricValueList", "items": [{"metricName": "queue", "value": "30"}]})
        elif self.path == "/apis/external.metrics.k8s.io/v1beta1":
            resource = {"name": "queue", "singularName": "", "namespaced": True, "kind": "ExternalMetricValueList", "verbs": ["get"]}
            self.respond({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": self.path[6:], "resources": [resource]})
        else:
            self.respond({"kind": "Caller", "apiVersion": version, "metadata": {"name": "me"}, "user": self.headers["x-remote-user"]})

    def respond(self, document):
        body = json.dumps(document).encode()
        self.send_response(200)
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
