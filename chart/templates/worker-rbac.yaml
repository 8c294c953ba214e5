# The worker's permissions.
{{- $name := include "gpustack-delivery.fullname" . }}
{{- if .Values.worker.enabled }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-worker
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
rules:
  # Write access is for the finalizer only.
  - apiGroups: [worker.gpustack.ai]
    resources: [modelartifacts]
    verbs: [get, list, watch, patch]
  - apiGroups: [worker.gpustack.ai]
    resources: [modelartifacts/status]
    verbs: [update]
  # The worker creates grants after an upgrade, and deletes each grant with its namespace.
  - apiGroups: [worker.gpustack.ai]
    resources: [modelgrants]
    verbs: [list, watch, create, delete]
  - apiGroups: [worker.gpustack.ai]
    resources: [modelgrants/status]
    verbs: [patch]
  # The plugin writes the status.
  - apiGroups: [worker.gpustack.ai]
    resources: [nodemodelstores]
    verbs: [get, list, watch, create, patch, delete]
  # The worker writes only the status of these kinds.
  - apiGroups: [worker.gpustack.ai]
    resources: [modelstores, modelstorebindings]
    verbs: [get, list, watch]
  - apiGroups: [worker.gpustack.ai]
    resources: [modelprefetches]
    verbs: [list, watch]
  - apiGroups: [worker.gpustack.ai]
    resources: [modelstores/status, modelstorebindings/status, modelprefetches/status]
    verbs: [patch]
  # Owner references need this under OwnerReferencesPermissionEnforcement.
  - apiGroups: [worker.gpustack.ai]
    resources: [modelprefetches/finalizers]
    verbs: [update]
  {{- if .Values.consumers.enabled }}
  # Likewise, for the Pods of ModelDeployments and Instances.
  - apiGroups: [worker.gpustack.ai]
    resources: [modeldeployments/finalizers, instances/finalizers]
    verbs: [update]
  # For their Pod templates, which the worker does not cache.
  - apiGroups: [worker.gpustack.ai]
    resources: [modeldeployments, instances]
    verbs: [get]
  {{- end }}
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
  {{- if .Values.worker.createPods }}
  # Warm-up Pods, pull Pods and the consumers' Pods run in tenants' namespaces.
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, delete]
  {{- end }}
  - apiGroups: [storage.k8s.io]
    resources: [csinodes, csidrivers]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list, watch]
  # To warn of a signature policy that names a namespace which does not exist, and to end a namespace's grants.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [list, watch]
  {{- if .Values.modelManager.startupTaint }}
  # To remove the startup taint.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, patch]
  {{- end }}
  # kubelet exposes its disk thresholds only through configz.
  - apiGroups: [""]
    resources: [nodes/configz]
    verbs: [get]
  {{- if .Values.worker.nodesProxy }}
  - apiGroups: [""]
    resources: [nodes/proxy]
    verbs: [get]
  {{- end }}
  {{- if .Values.worker.allSecrets }}
  # Artifacts in any namespace reference Secrets. A changed or deleted Secret must take effect immediately
  # (AR-REV-01, AR-REV-04), which needs a watch; see docs/decisions/0008-the-worker-watches-secrets.md.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch]
  {{- end }}
  # A tenant's Role says which Secret may get a ServiceAccount's keys; see docs/short-lived-logins.md.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [roles, clusterroles, rolebindings]
    verbs: [list]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [list, watch]
  # For the artifact finalizer and for prefetch placement.
  - apiGroups: [worker.gpustack.ai]
    resources: [modeldeployments, instances, instancetypes]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
  # To find the worker's own identity if SelfSubjectReview is unavailable.
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    resourceNames: [{{ $name | quote }}]
    verbs: [get, patch]
  # It holds the copy of the Settings, which is written again at once when it is replaced.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingwebhookconfigurations]
    resourceNames: [{{ $name | quote }}]
    verbs: [list, watch]
  {{- with include "gpustack-delivery.podWebhooks" . }}
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [{{ . | quote }}]
    verbs: [get, patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-worker
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-worker
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-worker
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
rules:
  {{- if not .Values.worker.allSecrets }}
  # The Settings and the serving certificate.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch]
  {{- end }}
  {{- if not .Values.worker.certificateSecret }}
  # To create and reissue the serving certificate. RBAC cannot restrict create by name.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-webhook]
    verbs: [update]
  {{- end }}
  # The status webhook reads the Pod that a plugin's token is bound to.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ $name }}-worker]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-worker
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-worker
    namespace: {{ .Release.Namespace | quote }}
{{- end }}
