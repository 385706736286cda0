"""Onboards a team through the API: a namespace with a quota, a user, and a role binding, which it observes with a watch.

Usage: ./run onboard.py NAMESPACE USER, with the token of an admin.
"""

from connection import TIMEOUT_SECONDS, main
from gantry.api.v1 import access_pb2, access_pb2_grpc, resources_pb2, resources_pb2_grpc


def onboard(channel, namespace, user):
    resources = resources_pb2_grpc.ResourcesStub(channel)
    access = access_pb2_grpc.AccessStub(channel)

    def create(**fields):
        resources.Create(resources_pb2.WriteRequest(resource=fields), timeout=TIMEOUT_SECONDS)

    bindings = {"kind": "KIND_ROLE_BINDING", "namespace": namespace}
    version = resources.List(resources_pb2.ListRequest(**bindings), timeout=TIMEOUT_SECONDS).resource_version

    create(metadata={"name": namespace}, namespace={"pod_security": "POD_SECURITY_LEVEL_BASELINE", "quota": {"replicas": 20}})
    create(metadata={"name": user}, user=resources_pb2.User())
    create(metadata={"namespace": namespace, "name": "editors"}, role_binding={"cluster_role": "edit", "users": [user]})

    # The watch starts at the version of the list, so it also receives the changes that were made in between.
    events = resources.Watch(resources_pb2.WatchRequest(resource_version=version, **bindings), timeout=TIMEOUT_SECONDS)
    change = next(event for event in events if event.type != resources_pb2.EVENT_TYPE_BOOKMARK)
    print(f"watch: {resources_pb2.EventType.Name(change.type)} {change.resource.metadata.name}")
    events.cancel()

    for target in (namespace, "default"):
        request = access_pb2.ReviewAccessRequest(user=user, verb="create", resource="services", namespace=target)
        review = access.ReviewAccess(request, timeout=TIMEOUT_SECONDS)
        print(f"{user} can create services in {target}: {review.allowed}")

    request = access_pb2.ListAuditRecordsRequest(namespace=namespace)
    for record in access.ListAuditRecords(request, timeout=TIMEOUT_SECONDS).records:
        print(f"audit: {record.user} {record.verb} {record.resource} {record.name}")


if __name__ == "__main__":
    main(onboard, __doc__)
