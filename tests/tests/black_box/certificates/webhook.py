"""A DNS provider's webhook that changes Knot's zone. Prints each call, and never responds to the first."""

import http.server
import itertools
import json
import subprocess
import sys
import threading

calls = itertools.count()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        record = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        assert self.headers["Authorization"] == "Basic YTpi"
        name, data = record["fqdn"], f'"{record["value"]}"'
        change = {"/dns/present": f"zone-set shop.test {name} 1 TXT {data}", "/dns/cleanup": f"zone-unset shop.test {name} TXT {data}"}
        for command in ["zone-begin shop.test", change[self.path], "zone-commit shop.test"]:
            subprocess.run(["/usr/sbin/knotc", "--socket", sys.argv[1], *command.split()], check=True, stdout=subprocess.DEVNULL)
        print(self.path, name, flush=True)
        if next(calls) == 0:
            threading.Event().wait()
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("10.77.0.1", 8053), Handler)
print("listening", flush=True)
server.serve_forever()
