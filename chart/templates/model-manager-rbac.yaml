# The plugin has no access to Secrets (kubelet passes each mount's credential) or to nodes/proxy.
# Rules: NS-OWN-08, PS-SRV-02, PS-OFF-01.
{{- $name := include "gpustack-delivery.fullname" . }}
{{- if .Values.modelManager.enabled }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-model-manager
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
rules:
  - apiGroups: [worker.gpustack.ai]
    resources: [modelartifacts, modelgrants]
    verbs: [list, watch]
  # To read its own configuration and to discover peers.
  - apiGroups: [worker.gpustack.ai]
    resources: [nodemodelstores]
    verbs: [get, list, watch]
  # The status webhook restricts this to the plugin's own node.
  - apiGroups: [worker.gpustack.ai]
    resources: [nodemodelstores/status]
    verbs: [update]
  # To tell a Pod how its model arrives. kubelet on the same node may do this too.
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
  {{- if .Values.modelManager.port }}
  # To authenticate peers.
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-model-manager
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-model-manager
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-model-manager
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-model-manager
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
rules:
  # For spec.hub.caBundleConfigMap, whose name can change at runtime.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [list, watch]
  {{- if .Values.modelManager.port }}
  # To find the addresses of peers.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-model-manager
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-model-manager
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-model-manager
    namespace: {{ .Release.Namespace | quote }}
{{- end }}
