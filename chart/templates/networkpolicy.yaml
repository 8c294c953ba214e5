{{- $name := include "gpustack-delivery.fullname" . }}
{{- if .Values.modelManager.enabled }}
{{- if .Values.modelManager.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-model-manager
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
  name: {{ $name }}-model-manager-peer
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
{{- /* A policy isolates the Pods that it selects, even in a namespace that denies nothing, and widens the others
that select them. So the following exist only where the administrator has asked for them. */}}
{{- $rules := include "gpustack-delivery.networkRules" . | fromYaml }}
{{- if $rules.workerIngress }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "gpustack-delivery.selector" . | nindent 6 }}
      app.kubernetes.io/component: worker
  policyTypes: [Ingress]
  ingress:
    {{- toYaml $rules.workerIngress | nindent 4 }}
{{- end }}
{{- if $rules.egress }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-egress
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "gpustack-delivery.selector" . | nindent 6 }}
  policyTypes: [Egress]
  egress:
    # For download progress and peer sync. The plugins' ingress policies limit the ports.
    - to:
        - podSelector:
            matchLabels:
              {{- include "gpustack-delivery.selector" . | nindent 14 }}
              app.kubernetes.io/component: model-manager
    {{- toYaml $rules.egress | nindent 4 }}
{{- end }}
