{{- /* These turn values as people type them into what Kubernetes takes. checks/_forms.tpl rejects what they cannot turn. */}}

{{- /* A path without doubled or trailing slashes, so that paths can be compared and joined. */}}
{{- define "gpustack-delivery.path" -}}
{{ regexReplaceAll "/+" (default "" .) "/" | trimSuffix "/" }}
{{- end }}

{{- /* A string, a boolean or a whole number as text. toString would print 10000000 from a file as 1e+07. */}}
{{- define "gpustack-delivery.text" -}}
{{ ternary . (toJson .) (kindIs "string" .) }}
{{- end }}

{{- /* The entries of labels or annotations. */}}
{{- define "gpustack-delivery.textMap" -}}
{{- range $key, $value := . }}
{{ quote $key }}: {{ include "gpustack-delivery.text" $value | quote }}
{{- end }}
{{- end }}

{{- /* The items of a container's env. */}}
{{- define "gpustack-delivery.env" -}}
{{- range . }}
- name: {{ quote .name }}
  {{- if hasKey . "value" }}
  value: {{ include "gpustack-delivery.text" .value | quote }}
  {{- end }}
  {{- with .valueFrom }}
  valueFrom:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* The name of a pull Secret. Some charts list them as names, and others as objects. */}}
{{- define "gpustack-delivery.secretName" -}}
{{ if kindIs "string" . }}{{ . }}{{ else }}{{ default "" .name }}{{ end }}
{{- end }}
