# Rules: MP-STA-06.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: modelprefetches.worker.gpustack.ai
spec:
  group: worker.gpustack.ai
  scope: Namespaced
  names:
    kind: ModelPrefetch
    listKind: ModelPrefetchList
    plural: modelprefetches
    singular: modelprefetch
    shortNames: [mpf]
    categories: [gpustack]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Artifact, type: string, jsonPath: .spec.artifactRef.name}
        - {name: Binding, type: string, jsonPath: .spec.bindingRef.name}
        - {name: Ready, type: integer, jsonPath: .status.readyNodes}
        - {name: Desired, type: integer, jsonPath: .status.desiredNodes}
        - {name: Pinned, type: boolean, jsonPath: .spec.retention.pinned}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: >-
            A ModelPrefetch downloads a ModelArtifact to nodes before Pods need it, within the budget of a
            ModelStoreBinding. Deleting it removes its pins; the files stay until they are garbage-collected.
          required: [spec]
          properties:
            apiVersion:
              type: string
              description: The API version of this object.
            kind:
              type: string
              description: The kind of the object, ModelPrefetch.
            metadata:
              type: object
            spec:
              type: object
              description: The artifact, binding, target nodes and retention.
              required: [artifactRef, bindingRef]
              properties:
                artifactRef:
                  type: object
                  description: The ModelArtifact to download, in the same namespace.
                  x-kubernetes-map-type: atomic
                  required: [name]
                  properties:
                    name:
                      type: string
                      description: The name of the ModelArtifact.
                      minLength: 1
                      maxLength: 253
                bindingRef:
                  type: object
                  description: The ModelStoreBinding whose budget applies, in the same namespace.
                  x-kubernetes-map-type: atomic
                  required: [name]
                  properties:
                    name:
                      type: string
                      description: The name of the ModelStoreBinding.
                      minLength: 1
                      maxLength: 253
                placement:
                  type: object
                  description: >-
                    The target nodes. Set instanceTypes or nodeSelector, not both. Defaults to the InstanceTypes of
                    the ModelDeployments in this namespace that use the artifact.
                  properties:
                    instanceTypes:
                      type: array
                      description: Names of InstanceTypes. The target nodes match any of them.
                      minItems: 1
                      maxItems: 8
                      x-kubernetes-list-type: atomic
                      items:
                        type: string
                        minLength: 1
                        maxLength: 253
                    # This field and spec.source are declared so that they reach the worker's webhook instead of being pruned.
                    # A rule in this schema would also refuse them for other implementations, and block updates of stored objects.
                    acceleratorTypes:
                      type: array
                      description: >-
                        A later field of gpustack-operator, which this worker refuses. Use instanceTypes or nodeSelector.
                      x-kubernetes-list-type: atomic
                      items:
                        type: string
                    nodeSelector:
                      type: object
                      description: A label selector for the target nodes. An empty selector matches all nodes.
                      x-kubernetes-map-type: atomic
                      properties:
                        matchLabels:
                          type: object
                          description: Labels that a node must carry with exactly these values.
                          additionalProperties:
                            type: string
                        matchExpressions:
                          type: array
                          description: Requirements that a node's labels must satisfy, all of them.
                          x-kubernetes-list-type: atomic
                          items:
                            type: object
                            required: [key, operator]
                            properties:
                              key:
                                type: string
                                description: The label's key.
                              operator:
                                type: string
                                description: In, NotIn, Exists or DoesNotExist.
                              values:
                                type: array
                                description: The values of In and NotIn; absent for Exists and DoesNotExist.
                                x-kubernetes-list-type: atomic
                                items:
                                  type: string
                minReady:
                  type: integer
                  format: int32
                  description: The number of ready nodes needed for the Available condition; 0 means all target nodes.
                  minimum: 0
                  default: 0
                retention:
                  type: object
                  description: How long nodes keep the model.
                  properties:
                    pinned:
                      type: boolean
                      description: >-
                        Protects the model from garbage collection on all target nodes. Requires allowPinned in the
                        ModelStoreBinding.
                    ttlAfterLastUse:
                      type: string
                      description: >-
                        A duration such as 72h, accurate to an hour. A copy that is not mounted for this long lapses:
                        it is unpinned and not prefetched again. If absent, copies never lapse.
                      pattern: "^[+-]?(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|\u00b5s|\u03bcs|ms|s|m|h))+)$"
                      x-kubernetes-validations:
                        - rule: >-
                            self in ['0', '+0', '-0']
                            || (self.endsWith('h') || self.endsWith('m') || self.endsWith('s')) && !self.contains(' ')
                          message: write hours, minutes and seconds, such as 72h for three days or 1h30m
                source:
                  type: object
                  description: A field of gpustack-operator's remote delivery, which this worker refuses. Leave it out.
                  x-kubernetes-preserve-unknown-fields: true
            status:
              type: object
              description: The progress of the prefetch.
              properties:
                desiredNodes:
                  type: integer
                  format: int32
                  description: The number of nodes that the placement selects within the binding's stores.
                  minimum: 0
                readyNodes:
                  type: integer
                  format: int32
                  description: The number of target nodes that have the model.
                  minimum: 0
                downloadingNodes:
                  type: integer
                  format: int32
                  description: The number of target nodes that are downloading the model or waiting to.
                  minimum: 0
                lapsedNodes:
                  type: array
                  description: >-
                    Target nodes whose copy was unused for longer than ttlAfterLastUse. It is not prefetched again,
                    even after garbage collection.
                  x-kubernetes-list-type: atomic
                  items:
                    type: string
                observedGeneration:
                  type: integer
                  format: int64
                  description: The metadata.generation that this status is based on.
                  minimum: 0
                conditions:
                  type: array
                  description: >-
                    Progressing is True during delivery, Available if minReady nodes are ready, Degraded if a target
                    failed, and Lapsed if copies are missing because ttlAfterLastUse expired.
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, lastTransitionTime]
                    properties:
                      type:
                        type: string
                        description: Progressing, Available, Degraded or Lapsed.
                        maxLength: 316
                      status:
                        type: string
                        description: True, False or Unknown.
                        enum: ["True", "False", Unknown]
                      reason:
                        type: string
                        description: A machine-readable reason, in CamelCase.
                        maxLength: 1024
                      message:
                        type: string
                        description: A human-readable explanation.
                        maxLength: 32768
                      lastTransitionTime:
                        type: string
                        format: date-time
                        description: When the status last changed.
                      observedGeneration:
                        type: integer
                        format: int64
                        description: The metadata.generation that this condition is based on.
                        minimum: 0
