# The plugin needs these objects in a cluster, beside the CRDs of the contract.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: model.csi.gpustack.ai}
spec:
  attachRequired: false
  podInfoOnMount: true
  volumeLifecycleModes: [Ephemeral]
  fsGroupPolicy: None
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: go-plugin, namespace: "{namespace}"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: go-plugin}
rules:
  - {apiGroups: [worker.gpustack.ai], resources: [modelartifacts, nodemodelstores], verbs: [list, watch]}
  - {apiGroups: [worker.gpustack.ai], resources: [nodemodelstores/status], verbs: [update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: go-plugin}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: go-plugin}
subjects: [{kind: ServiceAccount, name: go-plugin, namespace: "{namespace}"}]
