apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: targets.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {kind: Target, plural: targets}
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {url: "https://127.0.0.1:8441/convert", caBundle: BUNDLE}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema: {type: object, properties: {address: {type: string}}}
    - name: v2
      served: true
      storage: false
      selectableFields: [{jsonPath: .host}]
      schema:
        openAPIV3Schema: {type: object, properties: {host: {type: string, description: Where it is}, port: {type: string}}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: targets}
webhooks:
  - name: targets.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    rules: [{operations: [CREATE], apiGroups: [example.com], apiVersions: [v2], resources: [targets]}]
    clientConfig: {url: "https://127.0.0.1:8441/mutate", caBundle: BUNDLE}
---
apiVersion: v1
kind: Service
metadata: {name: remote}
spec: {type: ExternalName, externalName: 127.0.0.1}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.remote.example.com}
spec:
  group: remote.example.com
  version: v1
  groupPriorityMinimum: 100
  versionPriority: 100
  caBundle: BUNDLE
  service: {namespace: default, name: remote, port: 8442}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.external.metrics.k8s.io}
spec:
  group: external.metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  caBundle: BUNDLE
  service: {namespace: default, name: remote, port: 8442}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: pools.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Pool, plural: pools}
  versions:
    - name: v1
      served: true
      storage: true
      subresources:
        scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size, labelSelectorPath: .status.selector}
      schema:
        openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
