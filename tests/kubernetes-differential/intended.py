"""The intended differences. docs/kubernetes/differences.md describes each."""

import re

MANAGED = r"metadata\.managedFields"

# A reason, and patterns for the lines that `run` would print.
DIFFERENCES = {
    "The name of the token volume is not random": [
        r" Pod .*: body\.spec\.(volumes|(initC|c)ontainers\[\d\]\.volumeMounts)\S*: kubernetes .*kube-api-access-",
    ],
    "Gantry rejects what it cannot carry out": [
        r"code: kubernetes 20\d, gantry 422 .*gantry: .*(Gantry|emptyDir\.medium"
        r"|must have up to 253 letters|resource_names|references: invalid name|dnsConfig.*must not contain whitespace)",
        r"LimitRange metadata.*code: kubernetes 201, gantry 422 .*name or generateName",
        r"nodePort = (-1|70000): code: kubernetes 201, gantry 422",
    ],
    "Gantry accepts a few requests that Kubernetes rejects": [
        r"code: kubernetes 422, gantry 20\d .*must specify at least one Policy",
        r'Widget apply .*code: kubernetes 422, gantry 200 .*in body must be of type object: "null"',
        r"Widget apply /scale.*code: kubernetes 500, gantry 200 .*request to convert CR to an invalid group/version",
        r"strategic .*code: kubernetes (500|422), gantry 200 .*(\$patch:replace\]\] +doesn't match \$setElementOrder|:map\[\$retainKeys:)",
        r"ControllerRevision label: code: kubernetes 422, gantry 200 .*data: .*field is immutable",
        r"code: kubernetes 400, gantry 200 .*based on URL\) was undeterminable",
    ],
    "Both reject a request, with a common cause and different further ones": [r": further cause "],
    "Both reject a request, and Gantry's field path or status code is more specific": [
        r"causes\.\S*(resizePolicy|clientConfig\.service\.name|nodeAffinity)\S*: .*(resizePolicy(\[1\])?: |service\.name: Required|nodeAffinity: Invalid)",
        r"requests: .*code: kubernetes (500|422|405), gantry (400|404|409)",
        r"Service create again: code: kubernetes 422, gantry 409 .*already allocated",
    ],
    "A deletion that need not wait completes at once": [
        r"(Orphan delete|propagationPolicy=Foreground|(Job|ReplicationController) delete): body\.",
        r"(Pod|Namespace|CustomResourceDefinition) delete: body\.metadata\.(generation|deletion\w+): ",
        r"deletion: namespace: body\.metadata\.deletionGracePeriodSeconds",
        r"PersistentVolume(Claim)? .*: body\.(\S+\.)?metadata\.(finalizers|deletion\w+): kubernetes [^,]*, gantry \"<absent>\"",
    ],
    "Managed fields differ in details": [
        MANAGED + r"\.\S+/scale/\S+\.time: ",
        r"patches: .* Deployment .*" + MANAGED + r'\S+/Update//\S+f:spec\.f:replicas: kubernetes "<absent>"',
        r"orphan-.*" + MANAGED + r".*f:ownerReferences",
        r"widgets/one.*" + MANAGED + r"\S+/status/\S+f:metadata: ",
        r"(endpoints|ports|limits|rules)(\.0 removed| = \[\]): body\." + MANAGED,
        r"targetCPUUtilizationPercentage removed: body\." + MANAGED,
    ],
    "Only Gantry runs the controllers that write these values": [
        r"(Pod|Deployment|ReplicaSet|ReplicationController|Job|PersistentVolume(Claim)?) table: body\.rows\[0\]\.(Status|Up-to-date|Current|Duration): ",
        r"(ResourceQuota|PodDisruptionBudget) table: body\.rows\[0\]\.(Request|Allowed Disruptions): ",
        r'PersistentVolumeClaim .*: body\.metadata\.finalizers: kubernetes "<absent>", gantry \["kubernetes.io/pvc-protection"\]',
        # Gantry's objects always have the annotations in DERIVED_ANNOTATIONS.
        r"(Deployment|HorizontalPodAutoscaler) .*" + MANAGED + r'(\S+f:annotations(\.\.)?: kubernetes \{\}|.*"fieldsV1": \{"f:metadata": \{"f:annotations": \{\}\}\})',
        r"updates: Deployment .*body\.metadata\.generation: kubernetes 1, gantry 2",
    ],
    "Gantry sends fewer warnings": [
        r"missing warning: .*(already set in map|null labelSelector|overlapping paths|has no sources|non-functional in v1)",
        r"missing warning: .*preference\.matchExpressions.* is invalid",
        r"patches: .* Deployment json .*missing warning: .*duplicate port definition",
    ],
    "Opaque values differ": [r"annotations\.autoscaling\.alpha\.kubernetes\.io/behavior: "],
}


def reason(line):
    return next((reason for reason, patterns in DIFFERENCES.items() if any(re.search(pattern, line) for pattern in patterns)), None)
