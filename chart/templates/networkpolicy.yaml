{{- if .Values.modelManager.enabled }}
{{- if .Values.modelManager.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-model-manager
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "gpustack-delivery.selector" . | nindent 6 }}
      app.kubernetes.io/component: model-manager
  policyTypes: [Ingress]
  ingress:
    - from:
        # The worker reads download progress from the plugins.
        - podSelector:
            matchLabels:
              {{- include "gpustack-delivery.selector" . | nindent 14 }}
              app.kubernetes.io/component: worker
        {{- if .Values.monitoring.podMonitor.enabled }}
        # Prometheus Pods of the Prometheus Operator, in any namespace.
        - namespaceSelector: {}
          podSelector:
            matchExpressions:
              - key: app.kubernetes.io/name
                operator: In
                values: [prometheus, prometheus-agent]
        {{- end }}
        {{- with .Values.modelManager.networkPolicy.scrapers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - protocol: TCP
          port: https
    {{- with .Values.modelManager.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- if .Values.modelManager.port }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-model-manager-peer
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "gpustack-delivery.selector" . | nindent 6 }}
      app.kubernetes.io/component: model-manager
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "gpustack-delivery.selector" . | nindent 14 }}
              app.kubernetes.io/component: model-manager
      ports:
        - protocol: TCP
          port: peer-sync
{{- end }}
{{- end }}
{{- end }}
