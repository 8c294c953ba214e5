{{- /* What the names of our objects begin with. Labels keep the release's name, by which doctor finds Helm's record. */}}
{{- define "gpustack-delivery.fullname" -}}
{{ default .Release.Name .Values.fullnameOverride }}
{{- end }}

{{- define "gpustack-delivery.labels" -}}
app.kubernetes.io/name: gpustack-delivery
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "gpustack-delivery.selector" -}}
app.kubernetes.io/name: gpustack-delivery
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- /* Takes the root and an image's name; global.imageRegistry replaces its registry. As for container runtimes, the first
part of a name is a registry if it has a dot or a port, or is localhost. */}}
{{- define "gpustack-delivery.mirrored" -}}
{{- $name := index . 1 }}
{{- $global := default (dict) (index . 0).Values.global }}
{{- $registry := trimSuffix "/" (default "" $global.imageRegistry) }}
{{- if and $registry (not (hasPrefix (printf "%s/" $registry) $name)) }}
{{- $registry }}/{{ regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" $name "" }}
{{- else }}
{{- $name }}
{{- end }}
{{- end }}

{{- /* The digest of the published image, if image.repository names it. `make publish` records it in Chart.yaml and not among
the values, where --reuse-values would carry it over to the next release. */}}
{{- define "gpustack-delivery.publishedDigest" -}}
{{- $published := index (default (dict) .Chart.Annotations) "worker.gpustack.ai/image" | default "" }}
{{- $prefix := printf "%s@" .Values.image.repository }}
{{- if hasPrefix $prefix $published }}{{ trimPrefix $prefix $published }}{{ end }}
{{- end }}

{{- define "gpustack-delivery.image" -}}
{{- $release := printf "%s@%s" .Chart.AppVersion (include "gpustack-delivery.publishedDigest" .) | trimSuffix "@" -}}
{{ include "gpustack-delivery.mirrored" (list . .Values.image.repository) }}:{{ .Values.image.tag | default $release }}
{{- end }}

{{- /* The items of a Pod's imagePullSecrets. */}}
{{- define "gpustack-delivery.pullSecrets" -}}
{{- $global := default (dict) .Values.global }}
{{- $names := list }}
{{- range concat (default (list) .Values.imagePullSecrets) (default (list) $global.imagePullSecrets) }}
{{- with include "gpustack-delivery.secretName" . }}
{{- $names = concat $names (list .) }}
{{- end }}
{{- end }}
{{- range uniq $names }}
- name: {{ . | quote }}
{{- end }}
{{- end }}

{{- /* The name of the Pod webhooks' configuration; empty without one. */}}
{{- define "gpustack-delivery.podWebhooks" -}}
{{- if and .Values.worker.enabled (or .Values.podWebhook.claims .Values.podWebhook.preferWarmNodes) }}
{{- printf "zz-%s-pods" (include "gpustack-delivery.fullname" .) }}
{{- end }}
{{- end }}

{{- /* Names the objects that no other check of doctor would miss where Helm keeps no record, as under Argo CD. All
workloads have it as an annotation. */}}
{{- define "gpustack-delivery.installedWith" -}}
{{- $name := include "gpustack-delivery.fullname" . }}
{{- if .Values.worker.enabled }} ClusterRole/{{ $name }}-view ClusterRole/{{ $name }}-edit
{{- if gt (int .Values.worker.replicas) 1 }} PodDisruptionBudget/{{ $name }}-worker{{ end }}
{{- if .Values.publicApi.enabled }} ClusterRole/{{ $name }}-public-api ClusterRoleBinding/{{ $name }}-public-api
{{- end }}
{{- end }}
{{- with include "gpustack-delivery.podWebhooks" . }} MutatingWebhookConfiguration/{{ . }}{{ end }}
{{- if .Values.modelManager.enabled }}
{{- if .Values.modelManager.pools }}
{{- range $pool, $_ := include "gpustack-delivery.pools" .Values.modelManager | fromYaml }} DaemonSet/{{ include "gpustack-delivery.daemonSet" (list $ $pool) }}{{ end }}
{{- end }}
{{- if .Values.modelManager.networkPolicy.enabled }} NetworkPolicy/{{ $name }}-model-manager
{{- if .Values.modelManager.port }} NetworkPolicy/{{ $name }}-model-manager-peer{{ end }}
{{- end }}
{{- end }}
{{- $rules := include "gpustack-delivery.networkRules" . | fromYaml }}
{{- if $rules.workerIngress }} NetworkPolicy/{{ $name }}-worker{{ end }}
{{- if $rules.egress }} NetworkPolicy/{{ $name }}-egress{{ end }}
{{- if include "gpustack-delivery.quotaClasses" . }} ResourceQuota/{{ $name }}-priority-classes{{ end }}
{{- if .Values.monitoring.podMonitor.enabled }} PodMonitor/{{ $name }}{{ end }}
{{- if .Values.monitoring.rules.enabled }} PrometheusRule/{{ $name }}{{ end }}
{{- if .Values.monitoring.dashboard.enabled }} ConfigMap/{{ $name }}-dashboard{{ end }}
{{- end }}

{{- /* The rules of the value networkPolicy that are in force, as YAML. There are none if the administrator has turned off
the plugins' policies. */}}
{{- define "gpustack-delivery.networkRules" -}}
{{- $rules := ternary .Values.networkPolicy (dict) .Values.modelManager.networkPolicy.enabled }}
{{- $otherwise := ternary (list) (list (dict)) (empty $rules.allowAll) }}
workerIngress: {{ ternary (default $otherwise $rules.workerIngress) (list) .Values.worker.enabled | toJson }}
egress: {{ default $otherwise $rules.egress | toJson }}
{{- end }}
