"""Receives webhooks on port 8025, and email on 8587 (STARTTLS) and 8465 (TLS). Appends a line to `received` for each."""

import base64, email, email.policy, hmac, http.server, json, os, ssl, sys

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

os.chdir(sys.argv[1])


def record(line):
    with open("received", "a") as file:
        file.write(line + "\n")


class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        key = base64.b64decode(open("secret").read().strip().removeprefix("whsec_"))
        signed = f"{self.headers['webhook-id']}.{self.headers['webhook-timestamp']}.".encode() + body
        signature = "v1," + base64.b64encode(hmac.digest(key, signed, "sha256")).decode()
        is_valid = signature == self.headers["webhook-signature"]
        if is_valid:
            payload = json.loads(body)
            record(f"hook {payload['type']}")
            for alert in payload["data"]["alerts"]:
                record("hook {status} {kind} {object}: {reason}; {remedy}".format(**alert))
        self.send_response(204 if is_valid else 401)
        self.end_headers()


class Mailbox:
    async def handle_DATA(self, server, session, envelope):
        if not session.authenticated:
            return "530 Authentication required"
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        if envelope.rcpt_tos == ["tls@example.com"] and "gantry explain" in message.get_content():
            return "554 Looks like spam"
        for line in [message["subject"], *message.get_content().splitlines()]:
            record(f"{envelope.rcpt_tos[0]} {line}")
        return "250 OK"


def authenticate(server, session, envelope, mechanism, login):
    return AuthResult(success=tuple(login) == (b"gantry@example.com", b"hunter2"), handled=False)


tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
tls.load_cert_chain("certificate.pem")
options = {"hostname": "127.0.0.1", "authenticator": authenticate, "ready_timeout": 60}
Controller(Mailbox(), port=8587, tls_context=tls, require_starttls=True, **options).start()
Controller(Mailbox(), port=8465, ssl_context=tls, auth_require_tls=False, **options).start()
server = http.server.HTTPServer(("127.0.0.1", 8025), Hook)
record("listening")
server.serve_forever()
