"""Verifies a project from its service `client`: client.py SECONDS KEY…

The last key is new, and earlier runs have written the others. The project's check.py defines:

    create()     optional: prepares a new cluster
    members()    asserts that every member is up and knows the others
    write(key)   stores a key; a repeated call does no harm
    read()       optional: returns the stored keys, once for each member
    disturb()    optional: causes a failover, after which the cluster is verified again

Each is retried until it succeeds or the time is up. The last line of the output is `pass`, or the reason for the failure.
"""

import importlib
import signal
import subprocess
import sys
import time

ATTEMPT_S = 90


def run(*command):
    """Runs a client program, and returns its output."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stdout} {done.stderr}"
    return done.stdout


def time_out(_signal, _frame):
    raise TimeoutError(f"no result after {ATTEMPT_S} s")


def retry(action, deadline):
    while True:
        signal.alarm(ATTEMPT_S)
        try:
            return action()
        except Exception as error:
            if time.monotonic() > deadline:
                print(" ".join(f"{action.__name__}: {error!r}".split()))
                sys.exit()
        finally:
            signal.alarm(0)
        time.sleep(2)


def main(seconds, *keys):
    check = importlib.import_module("check")

    def write():
        check.write(keys[-1])

    def read():
        copies = [sorted(set(copy)) for copy in check.read()]
        assert copies and all(copy == sorted(keys) for copy in copies), f"expected {sorted(keys)}, found {copies}"

    verify = [check.members, write, *([read] if hasattr(check, "read") else [])]
    actions = [check.create, *verify] if len(keys) == 1 and hasattr(check, "create") else verify
    if hasattr(check, "disturb"):
        actions = [*actions, check.disturb, *verify]
    signal.signal(signal.SIGALRM, time_out)
    deadline = time.monotonic() + int(seconds)
    for action in actions:
        retry(action, deadline)
    print("pass")


if __name__ == "__main__":
    main(*sys.argv[1:])
