"""Tools that create containers from a description: Docker Compose, the Dev Container CLI and Ansible's `community.docker`."""

import json
import shutil

import libraries
import upstream
from cli import PROGRAMS, replay

DEV_CONTAINER = {
    "build": {"dockerfile": "Dockerfile"},
    "containerEnv": {"A": "1"},
    "mounts": ["source=cache,target=/cache,type=volume"],
    "postCreateCommand": "echo created >>log",
}


def compose(engine):
    shutil.copy(PROGRAMS / "compose.yaml", engine.directory)
    return replay(engine, "compose.txt")


def dev_container(engine):
    workspace = engine.directory / "workspace"
    engine.write("workspace/.devcontainer/devcontainer.json", json.dumps(DEV_CONTAINER))
    engine.write("workspace/.devcontainer/Dockerfile", "FROM busybox\nRUN echo built >/built\n")

    def call(*arguments):
        return libraries.run_node(engine, libraries.node_modules() / ".bin/devcontainer", *arguments, directory=workspace)

    first = json.loads(call("up"))
    assert first["outcome"] == "success", first
    assert json.loads(call("up"))["containerId"] == first["containerId"]
    output = call("exec", "sh", "-c", "echo $A $PWD; cat /built log")
    assert output == "1 /workspaces/workspace\nbuilt\ncreated\n", output
    assert (workspace / "log").read_text() == "created\n"
    return "built, started once and entered"


def ansible(engine):
    packages = upstream.ansible()
    variables = {"PYTHONPATH": str(packages), "ANSIBLE_PYTHON_INTERPRETER": "/usr/bin/python3"}

    def play(*options):
        # Ansible reports failures on standard output.
        output = engine.client("sh", "-c", '"$@" 2>&1; true', "sh", packages / "bin/ansible-playbook", PROGRAMS / "playbook.yaml", *options, env=variables)
        assert "failed=0" in output, output
        return output

    play()
    second = play("--diff", "-e", '{"cleanup": true}')
    assert "changed=0" in second, second
    engine.assert_empty()
    return "the second run changed nothing"
