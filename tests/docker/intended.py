"""The intended differences. docs/docker/README.md describes each."""

import re

# A reason, and patterns for the lines that `differential` would print.
DIFFERENCES = {
    "An invalid request is a client error, where dockerd reports a server error": [r": status 500 40[0-9]: "],
    "Of several faults in a request, another one is reported": [
        r"^(rename|update|create network): status 40[039] 40[0349]: .*gantry: (No such container|plugin .* not found|.*invalid subnet)",
        r"^create: status 404 400: .*dockerd: No such image",
        r'^list containers: status 400 404: .*"(before|since)":',
        r"^start: status 40[09] 404: .*gantry: network \S+ not found",
        r"^(dis)?connect: body\.no such container: .*gantry: network \S+ not found",
    ],
    "Gantry rejects at once what dockerd ignores or rejects later": [
        r"^create volume: status 201 400: .*unknown volume option",
        r"^connect: status 200 404: .*gantry: network \S+ not found",
    ],
    "A list of strings may be one string": [r"^create: status 400 201: .*cannot unmarshal string"],
    "A container may have aliases on the default network, and be connected although it has the network none": [
        r"^connect: status 400 (200|403): .*(network-scoped alias|private \(none\) mode)",
        r'^inspect network: body\.Containers\..*dockerd "<absent>".*/networks/none',
    ],
    "A few errors have another status or wording": [
        r"^connect: status 400 403: .*sharing network namespace",
        r"^start: status 404 500: .*gantry: .*network \S+ not found",
        r'^list containers: body\.no such container: .*"(before|since)":',
    ],
    "A container keeps the name of its image, and has no health without a check's result": [
        r'^list containers: body\[\]\.Image: dockerd "sha256:',
        r'^inspect: body\.State\.Health: dockerd {"Status": "unhealthy", "FailingStreak": 0, "Log": \[\]}',
        r'^list containers: body: .*\| GET .*"health":',
    ],
    "A stopped container has its current DNS names and aliases": [r"^inspect: \S+\.(DNSNames|Aliases)\[\]: ", r"^inspect: \S+\.Aliases: dockerd null,"],
    "A commit without changes adds a layer": [r"^inspect image: body\.RootFS\.Layers: .*-commit"],
    "An unknown option produces a warning": [r'^create: body\.Warnings: .*"Unknown: not supported', r"body\.Config\.Unknown: "],
    "The daemon's own files and settings are not shown": [
        r"body\.(GraphDriver\.Data\.\w+|(ResolvConf|Hostname|Hosts|Log)Path|NetworkSettings\.Sandbox(ID|Key)): ",
        r"\.Options\.com\.docker\.network\.",
        r'\.Mounts\[\]\.Mode: dockerd "z", gantry ""',
        r"(DockerVersion|LastTagTime|Parent|ParentId): ",
    ],
    "Some values are filled in earlier or in more places": [
        r'\.Networks\.[\w-]+\.(NetworkID|Gateway): dockerd "",',
        r"^inspect: \S+\.DNSNames: dockerd null,",
        r'^list containers: \S+\.(DNSNames|Aliases|Source): dockerd (null|""),',
        r'^list containers: \S+\.Ports: dockerd \[\], gantry \[{"PrivatePort"(?!.*PublicPort)',
        r'\.Networks\.missing: dockerd "<absent>"',
        r'^list containers: body: dockerd \[\], .*\| GET .*"network": ."@',
        r"\.RepoDigests: dockerd \[\],",
        r"^list images: \S+\.Containers: dockerd -1,",
        r'^events: .*\.Attributes\.(digest|imageID): dockerd "<absent>"',
    ],
    "Only bridge networks have endpoints, and only user-defined ones have DNS names": [
        r"\.Networks\.(host|none)\.EndpointID: ",
        r"^events: body\.network (dis)?connect of (host|none) ",
        r"\.Networks\.(bridge|host|none)\.DNSNames: ",
    ],
    "The inspection of a network has no MAC addresses": [r"^inspect network: .*\.MacAddress: dockerd \S+ gantry \"\""],
    "The anonymous volumes of a container with AutoRemove have no name": [
        r'\.Mounts\[\]\.Name: dockerd "<id>", gantry ""',
        r'^list volumes: body\.Volumes: dockerd \[("<id>", )+(.*)\], gantry \[("<id>", )*\2\]|^list volumes: body\.Volumes: dockerd \["<id>"\], gantry \[\]',
        r'^events: body\.volume (create|destroy) of <id>: .*, gantry "<absent>"',
    ],
    "The filter ancestor matches no derived images": [r'^list containers: body: .*\| GET .*"ancestor":'],
    "A network with a running container is not dangling": [r'^list networks: body\.unordered: .*\| GET .*"dangling":'],
    "Events have other attributes, and a prune or a failed request has none of its own": [
        r"^events: body\.\w+ prune of: ",
        r'^events: body\.(network disconnect|volume (un)?mount) of .*, gantry "<absent>"',
        r"^events: body\.image (untag|delete) .*\.Attributes\.name: ",
        r'^events: body\.(image|volume) .*\.Attributes\.[^:]+: .*gantry "<absent>"',
        r'^events: body\.container destroy of \S+ <id>: .*, gantry "<absent>"',
    ],
    "A container has its own cgroup namespace, also with cgroup v1": [r'CgroupnsMode: dockerd "host", gantry "private"'],
    "The event for an exec of a missing program has its exit code": [r'^events: body\.container exec_die .*gantry .*"12[67]"'],
    "The first health check runs at once, and a pause does not change the health": [
        r"\.State\.Health\.(Status|Log): ",
        r"Status: dockerd .*(health: starting|unhealthy).*, gantry",
        r"^events: body\.container health_status",
    ],
    "The filters before and since also work together with name and id": [r'^list containers: body: (?=.*"(before|since)":)(?=.*\| GET .*"(name|id)":)'],
}


def reason(line):
    """Returns why a difference is intended, or None."""
    return next((reason for reason, patterns in DIFFERENCES.items() if any(re.search(pattern, line) for pattern in patterns)), None)
