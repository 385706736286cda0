"""The intended differences. docs/reference/kubernetes/differences.md describes those that do not come from the setup of this test."""

import re

MANAGED = r"metadata\.managedFields"

# A reason, and patterns for the lines that `run` would print.
DIFFERENCES = {
    "Gantry refuses what it cannot carry out": [r"code: kubernetes 20\d, gantry 422 .*gantry: .*Gantry"],
    "kube-apiserver has a fault": [
        r'Widget apply .*code: kubernetes 422, gantry 200 .*in body must be of type object: "null"',
        r"Widget apply /scale.*code: kubernetes 500, gantry 200 .*request to convert CR to an invalid group/version",
        r"ControllerRevision label: code: kubernetes 422, gantry 200 .*data: .*field is immutable",
        r"nodePort = (-1|70000): code: kubernetes 201, gantry 422",
        r"further cause \S+x-kubernetes-validations: kubernetes true.*Internal error",
        r'PersistentVolume spec.nodeAffinity\S+key removed: further cause nodeAffinity: kubernetes "<absent>"',
    ],
    "kube-apiserver runs without the feature WatchList": [r"further cause sendInitialEvents: "],
    "Only Gantry runs the controllers that write these values": [
        r"(Pod|Deployment|ReplicaSet|ReplicationController|Job|PersistentVolume(Claim)?) table: body\.rows\[0\]\.(Status|Up-to-date|Current|Duration): ",
        r"(ResourceQuota|PodDisruptionBudget) table: body\.rows\[0\]\.(Request|Allowed Disruptions): ",
        r'PersistentVolumeClaim .*: body\.metadata\.finalizers: kubernetes "<absent>", gantry \["kubernetes.io/pvc-protection"\]',
        # Gantry's objects always have the annotations in DERIVED_ANNOTATIONS.
        r"(Deployment|HorizontalPodAutoscaler) .*" + MANAGED + r'(\S+f:annotations(\.\.)?: kubernetes \{\}|.*"fieldsV1": \{"f:metadata": \{"f:annotations": \{\}\}\})',
        r"updates: Deployment .*body\.metadata\.generation: kubernetes 1, gantry 2",
        r"Deployment strategic .*code: kubernetes 422, gantry 200 .*annotations:map\[\$retainKeys:",
    ],
}


def reason(line):
    return next((reason for reason, patterns in DIFFERENCES.items() if any(re.search(pattern, line) for pattern in patterns)), None)
