# The aggregated APIs worker.gpustack.ai/v1 and gpustack.ai/v1, served by the worker.
# Rules: VW-RES-01, VW-AUT-01, OP-SET-01.
{{- $name := include "gpustack-delivery.fullname" . }}
{{- if and .Values.worker.enabled .Values.publicApi.enabled }}
{{- $ownApiPort := include "gpustack-delivery.ownApiPort" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-public-api
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "gpustack-delivery.selector" . | nindent 4 }}
    app.kubernetes.io/component: worker
    {{- if not $ownApiPort }}
    # While an upgrade turns the API on, the old workers would answer 404, which clients take for a deleted object.
    worker.gpustack.ai/public-api: on-webhook-port
    {{- end }}
  ports:
    - name: public-api
      port: 443
      targetPort: {{ ternary "webhook" "public-api" (empty $ownApiPort) }}
---
# The worker injects caBundle. versionPriority is above that of v1alpha1, so kubectl prefers this version.
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata:
  name: v1.worker.gpustack.ai
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  group: worker.gpustack.ai
  version: v1
  groupPriorityMinimum: 1000
  versionPriority: 200
  service:
    name: {{ $name }}-public-api
    namespace: {{ .Release.Namespace | quote }}
    port: 443
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata:
  name: v1.gpustack.ai
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  group: gpustack.ai
  version: v1
  groupPriorityMinimum: 1000
  versionPriority: 100
  service:
    name: {{ $name }}-public-api
    namespace: {{ .Release.Namespace | quote }}
    port: 443
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-public-api
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
rules:
  # To authorize each request.
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
  # To forward requests to the storage version. worker-rbac.yaml already covers NodeModelStores.
  - apiGroups: [worker.gpustack.ai]
    resources: [modelartifacts, modelstores, modelstorebindings, modelprefetches]
    verbs: [get, list, watch, create, update, patch, delete]
  # To make each write as its user, so that admission judges that user. These verbs are constrained impersonation, which
  # allows nothing but the writes named here and in the Role below. Kubernetes before 1.35 ignores them.
  - apiGroups: [worker.gpustack.ai]
    resources: [modelartifacts, modelstores, modelstorebindings, modelprefetches]
    verbs:
      {{- include "gpustack-delivery.asTheUser" (list "create" "update" "patch" "delete") | nindent 6 }}
  - apiGroups: [worker.gpustack.ai]
    resources: [nodemodelstores]
    verbs:
      {{- include "gpustack-delivery.asTheUser" (list "delete") | nindent 6 }}
  - apiGroups: [authentication.k8s.io]
    resources: [serviceaccounts]
    verbs: ["impersonate:serviceaccount"]
  # Users, groups, UIDs, and userextras/KEY for every KEY, which RBAC can only express by "*".
  - apiGroups: [authentication.k8s.io]
    resources: ["*"]
    verbs: ["impersonate:user-info"]
  # Where it cannot act as the user, the worker refuses the writes whose user one of these may judge.
  - apiGroups: [admissionregistration.k8s.io]
    resources:
      - validatingwebhookconfigurations
      - mutatingwebhookconfigurations
      - validatingadmissionpolicies
      - validatingadmissionpolicybindings
      - mutatingadmissionpolicies
      - mutatingadmissionpolicybindings
    verbs: [list]
  # To reject the delivery mode Node when the driver is not installed.
  - apiGroups: [storage.k8s.io]
    resources: [csidrivers]
    resourceNames: [model.csi.gpustack.ai]
    verbs: [get]
  - apiGroups: [apiregistration.k8s.io]
    resources: [apiservices]
    resourceNames: [v1.worker.gpustack.ai, v1.gpustack.ai]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-public-api
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-public-api
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-worker
    namespace: {{ .Release.Namespace | quote }}
---
# To read the front proxy's CA and names from kube-system, using the built-in Role.
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-public-api
  namespace: kube-system
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: extension-apiserver-authentication-reader
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-worker
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-public-api
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
rules:
  # For the Settings Secret. RBAC cannot restrict create by name.
  - apiGroups: [""]
    resources: [secrets]
    verbs:
      - create
      {{- include "gpustack-delivery.asTheUser" (list "create") | nindent 6 }}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [gpustack-settings]
    verbs:
      - patch
      {{- include "gpustack-delivery.asTheUser" (list "patch") | nindent 6 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-public-api
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-public-api
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-worker
    namespace: {{ .Release.Namespace | quote }}
{{- end }}
