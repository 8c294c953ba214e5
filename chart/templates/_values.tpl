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

{{- /* Takes the chart's annotations and the user's, and returns the entries of both. The user's win, even a false, which
`merge` would take for a missing value. */}}
{{- define "gpustack-delivery.annotations" -}}
{{- $given := default (dict) (index . 1) }}
{{- range $key, $value := index . 0 }}
{{- if not (hasKey $given $key) }}
{{ quote $key }}: {{ quote $value }}
{{- end }}
{{- end }}
{{- include "gpustack-delivery.textMap" $given }}
{{- end }}

{{- /* Takes worker.env, and a seed's name and value. Returns the seed as an item of env, unless it is empty or worker.env
has it. Seeds that the chart or its values files set are kept out of that list, because Helm replaces lists. */}}
{{- define "gpustack-delivery.seed" -}}
{{- $name := index . 1 }}
{{- $value := index . 2 }}
{{- range index . 0 }}
{{- if eq .name $name }}
{{- $value = "" }}
{{- end }}
{{- end }}
{{- with $value }}
{{- include "gpustack-delivery.env" (list (dict "name" $name "value" .)) | trim | nindent 12 }}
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
{{ if kindIs "string" . }}{{ . }}{{ else }}{{ .name }}{{ end }}
{{- end }}
