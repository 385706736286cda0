"""OpenTofu's `kubernetes_manifest` creates, changes and deletes built-in and custom resources, and plans nothing in between."""

import upstream

PROVIDER = """\
terraform {
  required_providers {
    kubernetes = { source = "registry.terraform.io/hashicorp/kubernetes", version = "3.1.0" }
  }
}
provider "kubernetes" {}
variable "size" { type = number }
"""
DEFINITION = """\
resource "kubernetes_manifest" "definition" {
  manifest = {
    apiVersion = "apiextensions.k8s.io/v1"
    kind       = "CustomResourceDefinition"
    metadata   = { name = "widgets.example.com" }
    spec = {
      group = "example.com"
      scope = "Namespaced"
      names = { kind = "Widget", plural = "widgets" }
      versions = [{
        name = "v1", served = true, storage = true
        schema = { openAPIV3Schema = {
          type = "object", properties = { spec = { type = "object", properties = { size = { type = "integer" } } } }
        } }
      }]
    }
  }
  wait {
    condition {
      type   = "Established"
      status = "True"
    }
  }
}
"""
OBJECTS = """\
resource "kubernetes_manifest" "widget" {
  manifest = { apiVersion = "example.com/v1", kind = "Widget", metadata = { name = "a", namespace = "default" }, spec = { size = var.size } }
  depends_on = [kubernetes_manifest.definition]
}
resource "kubernetes_manifest" "deployment" {
  manifest = {
    apiVersion = "apps/v1"
    kind       = "Deployment"
    metadata   = { name = "tofu", namespace = "default" }
    spec = {
      replicas = var.size
      selector = { matchLabels = { app = "tofu" } }
      template = {
        metadata = { labels = { app = "tofu" } }
        spec     = { containers = [{ name = "main", image = "base:1", command = ["tini", "sleep", "infinity"] }] }
      }
    }
  }
  wait { rollout = true }
}
"""


def test(cluster):
    prefix = upstream.conda_environment("opentofu", "opentofu=1.11.5", "terraform-provider-kubernetes=3.1.0")
    plugins = next(prefix.rglob("registry.terraform.io")).parent

    def tofu(*arguments, size=1):
        variables = {"KUBE_CONFIG_PATH": str(cluster.kubeconfig), "TF_VAR_size": str(size)}
        return cluster.client(prefix / "bin/tofu", f"-chdir={cluster.directory}", *arguments, "-no-color", env=variables)

    cluster.write("main.tf", PROVIDER + DEFINITION)
    tofu("init", f"-plugin-dir={plugins}")
    # The provider reads the schema of a custom resource when it plans.
    tofu("apply", "-auto-approve")
    cluster.write("objects.tf", OBJECTS)
    assert "2 added" in tofu("apply", "-auto-approve")
    assert "2 changed" in tofu("apply", "-auto-approve", size=2)
    assert cluster.get("widget", "a")["spec"] == {"size": 2}
    assert cluster.get("deployment", "tofu")["status"]["readyReplicas"] == 2
    assert "No changes" in tofu("plan", size=2)
    assert "3 destroyed" in tofu("destroy", "-auto-approve", size=2)
    return "3 objects were created, changed and destroyed"
