# These stand in for the CRDs of the full operator. A controller does not start without the kinds that it watches.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: modeldeployments.worker.gpustack.ai}
spec:
  group: worker.gpustack.ai
  scope: Namespaced
  names: {kind: ModelDeployment, plural: modeldeployments}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: instances.worker.gpustack.ai}
spec:
  group: worker.gpustack.ai
  scope: Namespaced
  names: {kind: Instance, plural: instances}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: instancetypes.worker.gpustack.ai}
spec:
  group: worker.gpustack.ai
  scope: Cluster
  names: {kind: InstanceType, plural: instancetypes}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
