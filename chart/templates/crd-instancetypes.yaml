# A class of nodes. Disable if the full operator, which owns this CRD, is installed.
{{- if .Values.consumers.enabled }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: instancetypes.worker.gpustack.ai
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  group: worker.gpustack.ai
  scope: Cluster
  names:
    kind: InstanceType
    listKind: InstanceTypeList
    plural: instancetypes
    singular: instancetype
    categories: [gpustack]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Acceleratable, type: boolean, jsonPath: .spec.acceleratable}
        - {name: Accelerator, type: string, jsonPath: .spec.acceleratorGroup}
        - {name: General, type: string, jsonPath: .spec.generalGroup}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: >-
            An InstanceType names the nodes that workloads of a kind run on, by the flavors that nodes carry as labels.
          required: [spec]
          properties:
            apiVersion:
              type: string
              description: The version of this schema that the object is written in.
            kind:
              type: string
              description: The kind of the object, InstanceType.
            metadata:
              type: object
            spec:
              type: object
              description: Which flavor a node must carry.
              properties:
                acceleratable:
                  type: boolean
                  description: Whether the nodes have accelerators; then acceleratorGroup counts, else generalGroup.
                acceleratorGroup:
                  type: string
                  description: The group of accelerators, such as nvidia.
                  maxLength: 63
                generalGroup:
                  type: string
                  description: The group of nodes without accelerators; generic means all of them.
                  maxLength: 63
                os:
                  type: string
                  description: The operating system the nodes must run; if absent, any.
                  maxLength: 63
                arch:
                  type: string
                  description: The processor architecture the nodes must have; if absent, any.
                  maxLength: 63
{{- end }}
