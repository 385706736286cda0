"""Does the work of the provisioner, attacher, resizer and snapshotter sidecars, of which no packages exist."""

import contextlib
import json
import re
import threading
import time
import urllib.error

from calls import NAME, ZONE, Refused
from disks import Disks

CORE = "/api/v1"
STORAGE = "/apis/storage.k8s.io/v1"
SNAPSHOTS = "/apis/snapshot.storage.k8s.io/v1"
VOLUMES = f"{CORE}/persistentvolumes"
ATTACHMENTS = f"{STORAGE}/volumeattachments"
ATTACHER = f"external-attacher/{NAME.replace('.', '-')}"
PROVISIONER = "external-provisioner.volume.kubernetes.io/finalizer"
RETRY_S = 0.5
UNITS = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30}


def size_of(resources):
    number, unit = re.fullmatch(r"(\d+)(\D*)", resources["storage"]).groups()
    return int(number) * UNITS[unit]


def secret_references(parameters):
    prefixes = {step: f"csi.storage.k8s.io/node-{step.lower()}-secret" for step in ("Stage", "Publish", "Expand")}
    return {f"node{step}SecretRef": {key: parameters[f"{prefix}-{key}"] for key in ("name", "namespace")}
            for step, prefix in prefixes.items() if f"{prefix}-name" in parameters}


class Controller:
    """Reconciles an object after each event of a watch, in a thread of its own, so that a held call delays no other object."""

    def __init__(self, recorder, api):
        self.recorder = recorder
        self.api = api
        self.disks = Disks(recorder)
        self.locks = {}
        self.queued = set()

    def run(self):
        for watch in ((CORE, "persistentvolumeclaims", self.reconcile_claim), (CORE, "persistentvolumes", self.reconcile_volume),
                      (STORAGE, "volumeattachments", self.reconcile_attachment), (SNAPSHOTS, "volumesnapshots", self.reconcile_snapshot)):
            threading.Thread(target=self.watch, args=watch).start()
        threading.Event().wait()

    def watch(self, group, resource, reconcile):
        while True:
            with contextlib.suppress(Exception), self.api.open("GET", f"{group}/{resource}?watch=true") as events:
                for line in events:
                    metadata = json.loads(line)["object"]["metadata"]
                    scope = f"/namespaces/{metadata['namespace']}" if metadata.get("namespace") else ""
                    path = f"{group}{scope}/{resource}/{metadata['name']}"
                    if path not in self.queued:
                        self.queued.add(path)
                        threading.Thread(target=self.retry, args=(path, reconcile)).start()
            time.sleep(RETRY_S)

    def retry(self, path, reconcile):
        with self.locks.setdefault(path, threading.Lock()):
            self.queued.discard(path)
            while True:
                try:
                    reconcile(path, self.api.get(path))
                    return
                except urllib.error.HTTPError as error:
                    if error.code == 404 and error.url.endswith(path):
                        return
                    print(f"{path}: {error.read().decode().strip()}", flush=True)
                except Exception as error:
                    print(f"{path}: {error!r}", flush=True)
                time.sleep(RETRY_S)

    def call(self, method, **request):
        self.recorder.call(method, request.get("node_id", ""), request, getattr(self.disks, method))

    def set_finalizer(self, path, item, name, *, present, **metadata):
        finalizers = item["metadata"].get("finalizers", [])
        if (name in finalizers) != present:
            finalizers = [*finalizers, name] if present else [other for other in finalizers if other != name]
            self.api.patch(path, metadata={"resourceVersion": item["metadata"]["resourceVersion"], "finalizers": finalizers, **metadata})

    def registration(self, node):
        return next(driver for driver in self.api.get(f"{STORAGE}/csinodes/{node}")["spec"]["drivers"] if driver["name"] == NAME)

    def reconcile_claim(self, path, claim):
        if claim["metadata"].get("annotations", {}).get("volume.kubernetes.io/storage-provisioner") != NAME:
            return
        if not claim["spec"].get("volumeName"):
            self.provision(claim)
        elif claim["status"]["phase"] == "Bound":
            self.resize(path, claim)

    def provision(self, claim):
        metadata = claim["metadata"]
        spec = claim["spec"]
        storage_class = self.api.get(f"{STORAGE}/storageclasses/{spec['storageClassName']}")
        node = metadata["annotations"].get("volume.kubernetes.io/selected-node")
        name = f"pvc-{metadata['uid']}"
        exists = any(volume["metadata"]["name"] == name for volume in self.api.get(VOLUMES)["items"])
        if exists or (not node and storage_class["volumeBindingMode"] == "WaitForFirstConsumer"):
            return
        zone = self.api.get(f"{CORE}/nodes/{node}")["metadata"]["labels"][self.registration(node)["topologyKeys"][0]] if node else "a"
        parameters = storage_class.get("parameters", {})
        fs_type = "" if spec.get("volumeMode") == "Block" else parameters["csi.storage.k8s.io/fstype"]
        handle = f"disk-{metadata['uid']}"
        self.call("CreateVolume", volume_id=handle, size=size_of(spec["resources"]["requests"]), fs_type=fs_type, source=self.source(claim))
        self.api.send("POST", VOLUMES, {
            "apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": NAME}, "finalizers": [PROVISIONER]},
            "spec": {
                **{key: spec[key] for key in ("accessModes", "volumeMode", "storageClassName") if key in spec},
                "capacity": spec["resources"]["requests"],
                "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", **{key: metadata[key] for key in ("namespace", "name", "uid")}},
                "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
                "mountOptions": storage_class.get("mountOptions", []),
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": ZONE, "operator": "In", "values": [zone]}]}]}},
                "csi": {"driver": NAME, "volumeHandle": handle, "fsType": fs_type, "volumeAttributes": {"claim": metadata["name"]},
                        **secret_references(parameters)},
            },
        })

    def source(self, claim):
        """Returns the file that a new volume is a copy of, if any."""
        source = claim["spec"].get("dataSource")
        if not source:
            return None
        if source["kind"] == "VolumeSnapshot":
            return f"snapshots/{source['name']}"
        return f"volumes/{self.handle_of_claim(claim['metadata']['namespace'], source['name'])}"

    def handle_of_claim(self, namespace, name):
        volume = self.api.get(f"{CORE}/namespaces/{namespace}/persistentvolumeclaims/{name}")["spec"]["volumeName"]
        return self.api.get(f"{VOLUMES}/{volume}")["spec"]["csi"]["volumeHandle"]

    def resize(self, path, claim):
        requests = claim["spec"]["resources"]["requests"]
        volume_path = f"{VOLUMES}/{claim['spec']['volumeName']}"
        volume = self.api.get(volume_path)["spec"]
        if size_of(requests) <= size_of(volume["capacity"]):
            return
        self.report_resize(path, requests, "ControllerResizeInProgress", "Resizing")
        self.call("ControllerExpandVolume", volume_id=volume["csi"]["volumeHandle"], size=size_of(requests))
        self.api.patch(volume_path, spec={"capacity": requests})
        self.report_resize(path, requests, "NodeResizePending", "FileSystemResizePending")

    def report_resize(self, path, requests, state, condition):
        self.api.patch(f"{path}/status", status={"allocatedResources": requests, "allocatedResourceStatuses": {"storage": state},
                                                 "conditions": [{"type": condition, "status": "True"}]})

    def reconcile_volume(self, path, volume):
        spec = volume["spec"]
        if PROVISIONER not in volume["metadata"].get("finalizers", []) or volume["status"].get("phase") != "Released":
            return
        if any(item["spec"]["source"]["persistentVolumeName"] == volume["metadata"]["name"] for item in self.api.get(ATTACHMENTS)["items"]):
            raise Refused("FAILED_PRECONDITION", "the released volume still has a VolumeAttachment")
        if spec["persistentVolumeReclaimPolicy"] == "Delete":
            self.call("DeleteVolume", volume_id=spec["csi"]["volumeHandle"])
            self.api.send("DELETE", path)
            volume = self.api.get(path)
        if "deletionTimestamp" in volume["metadata"]:
            self.set_finalizer(path, volume, PROVISIONER, present=False)

    def reconcile_attachment(self, path, attachment):
        spec = attachment["spec"]
        is_deleted = "deletionTimestamp" in attachment["metadata"]
        if spec["attacher"] != NAME or (attachment.get("status", {}).get("attached") and not is_deleted):
            return
        volume = self.api.get(f"{VOLUMES}/{spec['source']['persistentVolumeName']}")["spec"]
        try:
            if is_deleted:
                self.call("ControllerUnpublishVolume", volume_id=volume["csi"]["volumeHandle"], node_id=spec["nodeName"])
                self.set_finalizer(path, attachment, ATTACHER, present=False)
            else:
                self.attach(path, attachment, volume)
        except Refused as error:
            self.api.patch(f"{path}/status", status={"detachError" if is_deleted else "attachError": {"message": str(error)}})
            raise

    def attach(self, path, attachment, volume):
        node = attachment["spec"]["nodeName"]
        annotations = {"csi.alpha.kubernetes.io/node-id": self.registration(node)["nodeID"]}
        self.set_finalizer(path, attachment, ATTACHER, present=True, annotations=annotations)
        is_shared = all(mode.endswith("Many") for mode in volume["accessModes"])
        self.call("ControllerPublishVolume", volume_id=volume["csi"]["volumeHandle"], node_id=node, is_shared=is_shared)
        self.api.patch(f"{path}/status", status={"attached": True, "attachmentMetadata": {"attachedTo": node}, "attachError": None})

    def reconcile_snapshot(self, path, snapshot):
        if not snapshot.get("status"):
            handle = self.handle_of_claim(snapshot["metadata"]["namespace"], snapshot["spec"]["source"]["persistentVolumeClaimName"])
            self.call("CreateSnapshot", volume_id=handle, name=snapshot["metadata"]["name"])
            self.api.patch(f"{path}/status", status={"readyToUse": True})
