"""An operator on kopf. Every replica serves the webhooks, and the holder of a Lease gives each Backup a ConfigMap."""

import os
import threading

import kopf
from kubernetes import client, config
from kubernetes.leaderelection import electionconfig, leaderelection
from kubernetes.leaderelection.resourcelock.leaselock import LeaseLock

POD, NAMESPACE = os.environ["POD"], "default"
webhooks, controller = kopf.OperatorRegistry(), kopf.OperatorRegistry()


@kopf.on.startup(registry=webhooks)
def serve(settings, **_):
    settings.admission.server = kopf.WebhookServer(addr="0.0.0.0", port=9443, certfile="/tls/tls.crt", pkeyfile="/tls/tls.key")


@kopf.on.mutate("backups", registry=webhooks)
def mutate(spec, patch, **_):
    if "schedule" not in spec:
        patch.spec["schedule"] = "daily"


@kopf.on.validate("backups", registry=webhooks)
def validate(spec, **_):
    if spec["schedule"] not in ("daily", "weekly"):
        raise kopf.AdmissionError("unknown schedule", code=422)


@kopf.on.create("backups", registry=controller)
def create(name, body, spec, patch, **_):
    plan = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"schedule": spec["schedule"]}}
    kopf.adopt(plan, owner=body)
    core.create_namespaced_config_map(NAMESPACE, plan)
    patch.status["operator"] = POD
    kopf.info(body, reason="Planned", message="created the plan")


@kopf.on.delete("backups", registry=controller)
def delete(name, **_):
    print(f"finalized {name}", flush=True)


def run(registry):
    kopf.on.login(registry=registry)(kopf.login_with_service_account)
    kopf.run(registry=registry, standalone=True, namespaces=[NAMESPACE])


kopf.configure()
config.load_incluster_config()
core = client.CoreV1Api()
election = electionconfig.Config(
    LeaseLock("operator", NAMESPACE, POD),
    lease_duration=10,
    renew_deadline=8,
    retry_period=1,
    onstarted_leading=lambda: run(controller),
    onstopped_leading=lambda: os._exit(1),
)
threading.Thread(target=leaderelection.LeaderElection(election).run, daemon=True).start()
run(webhooks)
