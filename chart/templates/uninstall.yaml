{{- $name := include "gpustack-delivery.fullname" . }}
{{- if and .Values.worker.enabled .Values.worker.uninstallJob }}
{{- /* A post-delete hook removes the worker's finalizer from artifacts, which would otherwise block namespace deletion.
`--no-hooks` skips it. */}}
{{- range $kind := list "ServiceAccount" "ClusterRole" "ClusterRoleBinding" }}
apiVersion: {{ ternary "v1" "rbac.authorization.k8s.io/v1" (eq $kind "ServiceAccount") }}
kind: {{ $kind }}
metadata:
  name: {{ $name }}-uninstall
  {{- if eq $kind "ServiceAccount" }}
  namespace: {{ $.Release.Namespace | quote }}
  {{- end }}
  labels:
    {{- include "gpustack-delivery.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- if eq $kind "ClusterRole" }}
rules:
  - apiGroups: [worker.gpustack.ai]
    resources: [modelartifacts]
    verbs: [get, list, patch]
{{- end }}
{{- if eq $kind "ClusterRoleBinding" }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-uninstall
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-uninstall
    namespace: {{ $.Release.Namespace | quote }}
{{- end }}
---
{{- end }}
{{- with (include "gpustack-delivery.networkRules" . | fromYaml).egress }}
# The release's own policies have been deleted by the time the Job runs.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-uninstall
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  podSelector:
    matchLabels:
      {{- include "gpustack-delivery.selector" $ | nindent 6 }}
      app.kubernetes.io/component: uninstall
  policyTypes: [Egress]
  egress:
    {{- toYaml . | nindent 4 }}
---
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-uninstall
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 3
  # Nodes that ran the worker have the image. If it was never pulled, there are no finalizers to remove.
  activeDeadlineSeconds: 90
  template:
    metadata:
      labels:
        {{- include "gpustack-delivery.labels" . | nindent 8 }}
        app.kubernetes.io/component: uninstall
        {{- /* A sidecar would keep the Job from completing, so these win over what the worker's Pods ask for. */}}
        {{- $labels := dict "sidecar.istio.io/inject" "false" "kuma.io/sidecar-injection" "disabled" }}
        {{- merge $labels (default (dict) .Values.worker.podLabels) | include "gpustack-delivery.textMap" | trim | nindent 8 }}
      annotations:
        {{- $annotations := dict "sidecar.istio.io/inject" "false" "linkerd.io/inject" "disabled" "consul.hashicorp.com/connect-inject" "false" "dapr.io/enabled" "false" "vault.hashicorp.com/agent-inject" "false" }}
        {{- $annotations = merge $annotations (dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "true") }}
        {{- merge $annotations (default (dict) .Values.worker.podAnnotations) | include "gpustack-delivery.textMap" | trim | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}-uninstall
      {{- with include "gpustack-delivery.pullSecrets" . }}
      imagePullSecrets:
        {{- trim . | nindent 8 }}
      {{- end }}
      {{- with .Values.worker.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.worker.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with (default (dict) .Values.worker.affinity).nodeAffinity }}
      affinity:
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: main
          image: {{ include "gpustack-delivery.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          args: [free-artifacts]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          {{- with .Values.worker.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir: {}
{{- end }}
