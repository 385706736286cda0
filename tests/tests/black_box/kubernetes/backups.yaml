# The custom resource of the tests of webhooks, the operator and k9s.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: backups.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Backup, plural: backups}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Keep, type: integer, jsonPath: .spec.keep}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              properties:
                keep: {type: integer, default: 7}
                schedule: {type: string}
              x-kubernetes-validations:
                - {rule: self.keep <= 30, message: keeps too many}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
