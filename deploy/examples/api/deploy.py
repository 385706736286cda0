"""Deploys the service `web` through the API, scales it, and watches it until its replicas are ready.

Usage: ./run deploy.py NAMESPACE IMAGE, with the token of a user who can edit the namespace.
"""

import sys

from connection import TIMEOUT_SECONDS, main
from gantry.api.v1 import resources_pb2, resources_pb2_grpc, service_spec_pb2, status_pb2


def wait(resources, written):
    """Watches a service from the version of a write until its status says that the write has taken effect."""
    metadata = written.metadata
    request = resources_pb2.WatchRequest(
        kind="KIND_SERVICE",
        namespace=metadata.namespace,
        field_selector={"name": metadata.name},
        resource_version=metadata.resource_version,
        send_initial_state=True,
    )
    events = resources.Watch(request, timeout=TIMEOUT_SECONDS)
    for event in events:
        status = event.resource.service_status
        if status.observed_generation < metadata.generation:
            continue
        holding = {condition.kind: condition for condition in status.conditions if condition.holds}
        # After a rollback the service converges too, but on another revision.
        if status_pb2.CONDITION_KIND_ROLLED_BACK in holding and status.observed_revision != written.service.revision:
            sys.exit(holding[status_pb2.CONDITION_KIND_ROLLED_BACK].message)
        if status_pb2.CONDITION_KIND_FAILED in holding:
            sys.exit(holding[status_pb2.CONDITION_KIND_FAILED].message)
        if status_pb2.CONDITION_KIND_CONVERGED in holding:
            print(f"{metadata.name}: {status.replicas.ready}/{status.replicas.desired} ready")
            events.cancel()
            return


def deploy(channel, namespace, image):
    resources = resources_pb2_grpc.ResourcesStub(channel)
    container = {"spec": {"image": image, "command": {"items": ["sleep", "3600"]}}}
    spec = {
        "mode": {"replicated": {"replicas": 1}},
        "template": {"containers": [container]},
        "networks": {"default": service_spec_pb2.NetworkAttachment()},
    }
    service = {"metadata": {"namespace": namespace, "name": "web"}, "service": {"spec": spec}}
    created = resources.Create(resources_pb2.WriteRequest(resource=service), timeout=TIMEOUT_SECONDS)
    wait(resources, created)

    # `created` has the version that the update expects, so it fails if someone else has changed the service since.
    created.service.spec.mode.replicated.replicas = 3
    wait(resources, resources.Update(resources_pb2.WriteRequest(resource=created), timeout=TIMEOUT_SECONDS))

    request = resources_pb2.ListRequest(kind="KIND_REPLICA", namespace=namespace, field_selector={"service": "web"})
    for resource in resources.List(request, timeout=TIMEOUT_SECONDS).resources:
        print(f"replica {resource.replica.slot.index} has the address {resource.replica.address}")


if __name__ == "__main__":
    main(deploy, __doc__)
