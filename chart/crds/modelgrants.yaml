apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: modelgrants.worker.gpustack.ai
spec:
  group: worker.gpustack.ai
  # Not namespaced, because tenants often have every right within their own namespace.
  scope: Cluster
  names:
    kind: ModelGrant
    listKind: ModelGrantList
    plural: modelgrants
    singular: modelgrant
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Granted-To, type: string, jsonPath: .spec.namespace}
        - {name: Digest, type: string, jsonPath: .spec.manifestDigest}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: >-
            A ModelGrant lets one namespace use the nodes' copies of one model by its expectedDigest, although no
            source has confirmed that the namespace may read it. Delete the grant to stop new mounts. It is also
            deleted with its namespace.
          required: [spec]
          properties:
            apiVersion:
              type: string
              description: The API version of this object.
            kind:
              type: string
              description: The kind of the object, ModelGrant.
            metadata:
              type: object
            spec:
              type: object
              description: Who is granted which model. Immutable.
              required: [namespace, manifestDigest]
              x-kubernetes-validations:
                - rule: self == oldSelf
                  message: the spec is immutable; create another ModelGrant
              properties:
                namespace:
                  type: string
                  description: The namespace whose Pods may mount the model.
                  maxLength: 63
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                manifestDigest:
                  type: string
                  description: The model's digest, as `import` prints it.
                  maxLength: 71
                  pattern: ^sha256:[0-9a-f]{64}$
            status:
              type: object
              description: What the worker has recorded.
              properties:
                namespaceUID:
                  type: string
                  description: >-
                    The UID of the namespace, once that exists. The worker deletes the grant when this namespace is gone.
