"""The intended differences. docs/reference/docker/README.md describes each."""

import re

# A reason, and patterns for the lines that `differential` would print.
DIFFERENCES = {
    "A malformed number, time, filter, mount option or archive is a client error, where dockerd reports a server error": [
        r": status 500 400: .*dockerd: (strconv\.|invalid filter|invalid mode|invalid volume specification|archive/tar)",
    ],
    "Of several faults in a request, another one is reported": [
        r"^(rename|update|create network): status 40[039] 40[0349]: .*gantry: (No such container|plugin .* not found|.*invalid subnet)",
        r"^create: status 404 400: .*dockerd: No such image",
        r'^list containers: status 400 404: .*"(before|since)":',
        r"^disconnect: status 500 404: .*gantry: network \S+ not found",
        r"^restart: body\.executable file not found: .*gantry: .*network \S+ not found",
        r"^start: status 40[09] 404: .*gantry: .*network \S+ not found",
    ],
    "Gantry rejects at once what dockerd ignores or rejects later": [
        r"^create volume: status 201 400: .*unknown volume option",
        r"^connect: status 200 404: .*gantry: network \S+ not found",
    ],
    "A list of strings may be one string": [r"^create: status 400 201: .*cannot unmarshal string"],
    "A container may be connected although it has the network none": [
        r"^connect: status 400 200: .*private \(none\) mode",
        r'^inspect network: body\.Containers\..*dockerd "<absent>".*/networks/none',
    ],
    "A container keeps the name of its image": [r'^list containers: body\[\]\.Image: dockerd "sha256:'],
    "A stopped container has its current DNS names and aliases": [r"^inspect: \S+\.(DNSNames|Aliases)\[\]: ", r"^inspect: \S+\.Aliases: dockerd null,"],
    "An unknown option produces a warning": [r'^create: body\.Warnings: .*"Unknown: not supported', r"body\.Config\.Unknown: "],
    "A start that is refused writes no files": [r'^inspect: body\.(ResolvConf|Hostname|Hosts)Path: dockerd "<str>", gantry ""'],
    "The log has another format, and only a running container has its root mounted": [r"^inspect: body\.(LogPath|GraphDriver\.Data\.MergedDir): "],
    "An image has no directories, and fewer details of its origin": [r"^inspect image: body\.GraphDriver\.Data\.", r"(DockerVersion|LastTagTime): "],
    "Some values are filled in earlier or in more places": [
        r'^list containers: \S+\.Source: dockerd "",',
        r'^list containers: \S+\.Ports: dockerd \[\], gantry \[{"PrivatePort"(?!.*PublicPort)',
        r'\.Networks\.missing: dockerd "<absent>"',
        r"\.RepoDigests: dockerd \[\],",
        r'^inspect image: body\.Config\.Image: dockerd "",.*-commit',
        r"^list images: \S+\.Containers: dockerd -1,",
    ],
    "Only user-defined networks have DNS names": [r"\.Networks\.(bridge|host|none)\.DNSNames: "],
    "A network with a running container is not dangling": [r'^list networks: body\.unordered: .*\| GET .*"dangling":'],
    "A copy or a failed request has no events for volumes and networks": [
        r'^events: body\.(network (dis)?connect|volume (un)?mount) of [^:]*: .*, gantry "<absent>"',
        r'^events: body\.container destroy of \S+ <id>: .*, gantry "<absent>"',
    ],
    "A new image has no event of its own": [r'^events: body\.image create of .*, gantry "<absent>"'],
    "The events of a deleted image have no labels": [r'^events: body\.image untag of .*-commit.*\.Attributes\.[ab]: .*gantry "<absent>"'],
    "The event for an exec of a missing program has its exit code": [r'^events: body\.container exec_die .*gantry .*"12[67]"'],
    "A pause does not change the health": [r'(Health\.Status: dockerd "unhealthy"|Status: dockerd "Up .*\(unhealthy\)"), gantry'],
    "The filters before and since also work together with name and id": [r'^list containers: body: (?=.*"(before|since)":)(?=.*\| GET .*"(name|id)":)'],
}


def reason(line):
    """Returns why a difference is intended, or None."""
    return next((reason for reason, patterns in DIFFERENCES.items() if any(re.search(pattern, line) for pattern in patterns)), None)
