"""Records the driver's calls, and injects faults into them. README.md describes the files."""

import contextlib
import json
import subprocess
import threading
import time

NAME = "loop.gantry.test"
ZONE = f"{NAME}/zone"


class Refused(Exception):
    """A call has failed with a gRPC code."""

    def __init__(self, code, message):
        super().__init__(f"rpc error: code = {code} desc = {message}")
        self.code = code
        self.message = message


class Violation(Refused):
    """The caller has broken a rule of CSI. This fails the test."""

    def __init__(self, message):
        super().__init__("FAILED_PRECONDITION", message)


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        raise Refused("INTERNAL", f"{command[0]}: {done.stderr.strip()}")


def read_json(path):
    """Returns an empty object if the file is missing."""
    try:
        return json.loads(path.read_text())
    except FileNotFoundError:
        return {}


class Recorder:
    def __init__(self, directory):
        self.directory = directory
        self.locks = {}

    def call(self, method, node, request, handler):
        """Returns `handler(**request)`, unless a fault applies."""
        call = {"method": method, "node": node, "volume": request.get("volume_id", ""), "request": request}
        self.record(call, "started")
        try:
            with self.exclusively(call):
                response = self.call_with_fault(call, handler)
        except Refused as error:
            self.record({**call, "error": error.message}, "violation" if isinstance(error, Violation) else error.code)
            raise
        except Exception as error:
            self.record({**call, "error": repr(error)}, "INTERNAL")
            raise Refused("INTERNAL", repr(error)) from error
        self.record(call, "OK")
        return response

    @contextlib.contextmanager
    def exclusively(self, call):
        """Like most drivers, refuses a second change of a volume or target while one is in progress."""
        if not call["volume"] or call["method"] == "NodeGetVolumeStats":
            yield
            return
        lock = self.locks.setdefault((call["volume"], call["request"].get("target_path")), threading.Lock())
        if not lock.acquire(blocking=False):
            raise Refused("ABORTED", "another call for the volume is in progress")
        try:
            yield
        finally:
            lock.release()

    def call_with_fault(self, call, handler):
        fault = self.fault(call)
        response = handler(**call["request"]) if fault.get("after") else None
        time.sleep(fault.get("delay_s", 0))
        if fault.get("hold"):
            self.record(call, "held")
            while self.fault(call) == fault:
                time.sleep(0.05)
        if "code" in fault:
            raise Refused(fault["code"], fault.get("message", "injected fault"))
        return response if fault.get("after") or fault.get("skip") else handler(**call["request"])

    def fault(self, call):
        fault = read_json(self.directory / f"{call['method']}.fault")
        return fault if all(fault.get(key, call[key]) == call[key] for key in ("node", "volume")) else {}

    def record(self, call, outcome):
        line = json.dumps({"ms": int(time.monotonic() * 1000), "outcome": outcome, **call})
        with open(self.directory / "calls", "ab", buffering=0) as file:
            file.write(f"{line}\n".encode())
