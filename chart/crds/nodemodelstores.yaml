# Rules: NS-RES-01, NS-RES-03, NS-RES-12.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: nodemodelstores.worker.gpustack.ai
spec:
  group: worker.gpustack.ai
  scope: Cluster
  names:
    kind: NodeModelStore
    listKind: NodeModelStoreList
    plural: nodemodelstores
    singular: nodemodelstore
    shortNames: [nms]
    categories: [gpustack]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Used, type: integer, jsonPath: .status.capacity.usedPercent}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: >-
            A NodeModelStore represents the model cache of the Node with the same name. The worker writes its spec,
            and the node's model-manager plugin its status. To configure caches, change Settings or a ModelStore, not
            this object.
          required: [spec]
          properties:
            apiVersion:
              type: string
              description: The API version of this object.
            kind:
              type: string
              description: The kind of the object, NodeModelStore.
            metadata:
              type: object
            spec:
              type: object
              description: The configuration that the plugin of this node applies.
              required: [watermarks, download, hub]
              properties:
                watermarks:
                  type: object
                  description: Garbage collection thresholds, in percent of the cache filesystem.
                  required: [highPercent, lowPercent]
                  properties:
                    highPercent:
                      type: integer
                      format: int32
                      description: >-
                        Garbage collection starts above this usage. Downloads that would exceed it are refused.
                      minimum: 2
                      maximum: 95
                    lowPercent:
                      type: integer
                      format: int32
                      description: Garbage collection stops at this usage. Must be below highPercent.
                      minimum: 1
                      maximum: 94
                download:
                  type: object
                  description: The node's limits across all of its downloads.
                  required: [concurrency]
                  properties:
                    concurrency:
                      type: integer
                      format: int32
                      description: The maximum number of concurrent download requests per node.
                      minimum: 1
                      maximum: 64
                    bytesPerSecond:
                      type: integer
                      format: int64
                      description: The download rate limit, in bytes per second; 0 is unlimited.
                      minimum: 0
                hub:
                  type: object
                  description: How the node reaches the sources.
                  required: [huggingFaceEndpoint]
                  properties:
                    huggingFaceEndpoint:
                      type: string
                      description: The URL of Hugging Face or of a mirror of it.
                      minLength: 1
                    modelScopeEndpoint:
                      type: string
                      description: The URL of ModelScope or of a mirror of it.
                    s3Endpoints:
                      type: string
                      description: The S3 endpoints that artifacts may use, as NAME=URL with options, separated by commas.
                    ociRegistries:
                      type: string
                      description: The registries that artifacts may use, as NAME=URL with options, separated by commas.
                    azureAccounts:
                      type: string
                      description: The Azure storage accounts that artifacts may use, as NAME=URL with options, separated by commas.
                    httpsProxy:
                      type: string
                      description: The proxy for https sources; if absent, that of the plugin's environment.
                    noProxy:
                      type: string
                      description: Hosts reached without the proxy, separated by commas.
                    caBundleConfigMap:
                      type: string
                      description: >-
                        A ConfigMap in the release namespace whose ca.crt is trusted in addition to the system CAs.
                kubelet:
                  type: object
                  description: >-
                    The thresholds of the node's kubelet, as its configz endpoint gave them; absent if they were
                    never read. They cap the high watermark where the cache shares kubelet's filesystem.
                  properties:
                    nodefsAvailable:
                      type: string
                      description: Kubelet's hard eviction threshold nodefs.available, N% or a quantity; absent if unset.
                    imagefsAvailable:
                      type: string
                      description: Kubelet's hard eviction threshold imagefs.available, N% or a quantity; absent if unset.
                    imageGCHighThresholdPercent:
                      type: integer
                      format: int32
                      description: The usage at which kubelet starts to remove images.
                      nullable: true
                      minimum: 0
                      maximum: 100
                store:
                  type: string
                  description: The ModelStore whose overrides this spec includes; absent if none selects the node.
                peerSyncEnabled:
                  type: boolean
                  description: Whether the node downloads from other nodes that have a model; true if absent.
                trustExpectedDigest:
                  type: boolean
                  description: >-
                    Whether an expectedDigest alone gives any namespace the nodes' copies of a model; false if absent.
                pinned:
                  type: array
                  description: >-
                    Sorted digests that are never garbage-collected. Only the prefetch controller writes this list.
                  x-kubernetes-list-type: atomic
                  items:
                    type: string
                kept:
                  type: array
                  description: >-
                    Sorted digests of imported models that are not garbage-collected, because no source has them and a
                    ModelGrant or an artifact names them. Unlike pinned ones, an administrator's command can remove them.
                  x-kubernetes-list-type: atomic
                  items:
                    type: string
            status:
              type: object
              description: >-
                The observed state of the cache. Only this node's plugin may write it. It identifies no namespace,
                artifact, Pod or repository.
              properties:
                observedGeneration:
                  type: integer
                  format: int64
                  description: The generation of the spec that the plugin applies.
                  minimum: 0
                peerFingerprint:
                  type: string
                  description: >-
                    The SHA-256 of the certificate on the plugin's peer port, in hex. Other plugins send requests
                    only to a server with this certificate, and do not use a node without one.
                zoneAware:
                  type: boolean
                  description: Whether the plugin considers the zones of other nodes when it downloads from them.
                formerlyOpen:
                  type: array
                  description: >-
                    The digests of the copies that a release up to 0.6.0 let every namespace mount. This gives no
                    access. After an upgrade, the worker derives ModelGrants from it for imported models.
                  maxItems: 256
                  x-kubernetes-list-type: atomic
                  items:
                    type: string
                    maxLength: 71
                capacity:
                  type: object
                  description: The size and usage of the cache filesystem.
                  required: [totalBytes, storedBytes, usedPercent]
                  properties:
                    totalBytes:
                      type: integer
                      format: int64
                      description: The size of the cache filesystem.
                      minimum: 0
                    storedBytes:
                      type: integer
                      format: int64
                      description: >-
                        The size of cached models and partial downloads. A file that models share counts once, except
                        in models of more than 2,000 files.
                      minimum: 0
                    usedPercent:
                      type: integer
                      format: int32
                      description: The filesystem's usage by everything on it, rounded down to a multiple of 5.
                      minimum: 0
                      maximum: 100
                    limitingBytesPerSecond:
                      type: integer
                      format: int64
                      description: The disk's write rate during the last large download. Absent unless that download waited for the disk.
                      minimum: 0
                    churnedBytes:
                      type: integer
                      format: int64
                      description: The bytes that garbage collection removed in the last day. Absent unless they exceed twice totalBytes.
                      minimum: 0
                models:
                  type: array
                  description: >-
                    The models on this node. At most 256 are listed, preferring mounted, pinned and recently used ones.
                  maxItems: 256
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [digest]
                  items:
                    type: object
                    required: [digest, state]
                    properties:
                      digest:
                        type: string
                        description: The manifest digest, sha256:<hex>.
                        minLength: 1
                      state:
                        type: string
                        description: Downloading, Ready (verified and mountable) or Failed.
                        enum: [Downloading, Ready, Failed]
                      sizeBytes:
                        type: integer
                        format: int64
                        description: The size of the content, once its manifest is listed.
                        minimum: 0
                      downloadedBytes:
                        type: integer
                        format: int64
                        description: The bytes downloaded so far, including those of earlier attempts.
                        minimum: 0
                      importedTime:
                        type: string
                        format: date-time
                        description: When the copy was imported on this node; absent if it was only downloaded.
                      stalled:
                        type: boolean
                        description: Whether Pods wait for this download, and it has gained nothing for five minutes.
                      source:
                        type: string
                        description: >-
                          Where most of the bytes came from; absent on content older than this field. Only
                          gpustack-operator's plugin writes Forge.
                        enum: [Hub, Peer, Forge]
                      referenced:
                        type: boolean
                        description: Whether some Pod mounts it.
                      lastUsedTime:
                        type: string
                        format: date-time
                        description: When it was last mounted or unmounted, rounded down to the hour.
                      reason:
                        type: string
                        description: A machine-readable reason for the last failure.
                      message:
                        type: string
                        description: A human-readable explanation of the last failure.
                      retryTime:
                        type: string
                        format: date-time
                        description: The earliest next attempt after a failure.
                conditions:
                  type: array
                  description: >-
                    Ready is True if the plugin has applied the spec. CapacityLow is True if usage is above the high
                    watermark and no model can be removed. CacheMoved is present only while True, and so is
                    ModelsDamaged, except that it is Unknown while a model cannot be read.
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, lastTransitionTime]
                    properties:
                      type:
                        type: string
                        description: Ready, CapacityLow, CacheMoved or ModelsDamaged.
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
