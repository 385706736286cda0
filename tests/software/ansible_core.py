"""Ansible's collection `kubernetes.core` applies, scales, reads logs, copies, runs commands and drains."""

import pathlib

import upstream

PLAYBOOK = pathlib.Path(__file__).with_name("playbook.yaml")


def test(cluster):
    packages = upstream.ansible()
    variables = {"PYTHONPATH": str(packages), "ANSIBLE_PYTHON_INTERPRETER": "/usr/bin/python3", "LC_ALL": "C.UTF-8"}
    # Ansible reports failures on standard output.
    output = cluster.client("sh", "-c", '"$@" >&2 && echo done', "sh", packages / "bin/ansible-playbook", PLAYBOOK, env=variables)
    assert output == "done\n"
    assert cluster.get("deployments")["items"] == []
    return "the playbook ran"
