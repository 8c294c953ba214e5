{{- /* Checks how single values are written. The schema leaves this to us, because Helm would show the user only a regular
expression or "'not' failed". Each check takes a list that begins with the value's name and the value. */}}

{{- /* Also takes a regular expression, and what it means in words. */}}
{{- define "gpustack-delivery.mustMatch" }}
{{- if not (kindIs "invalid" (index . 1)) }}
{{- $text := include "gpustack-delivery.text" (index . 1) }}
{{- if not (regexMatch (index . 2) $text) }}
{{- fail (printf "%s must be %s; it is %q" (index . 0) (index . 3) $text) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* For text that has to match something else letter for letter. We cannot know how a boolean or a number was spelled. */}}
{{- define "gpustack-delivery.mustBeString" }}
{{- if regexMatch "^(true|false|[-0-9])" (toJson (index . 1)) }}
{{- fail (printf "%s was read as a number or a boolean, which can change it: 1.10 becomes 1.1, and on becomes true. Put it in quotes, or use --set-string" (index . 0)) }}
{{- end }}
{{- end }}

{{- /* For other text, which may also be a boolean, or a whole number that is too short to have been rounded. */}}
{{- define "gpustack-delivery.mustBeText" }}
{{- if not (regexMatch "^(true|false|-?[0-9]{1,15})$" (toJson (index . 1))) }}
{{- include "gpustack-delivery.mustBeString" . }}
{{- end }}
{{- end }}

{{- /* Finds the selectors, tolerations, labels, annotations, flags, variables and quantities at any depth. Labels and
annotations are matched from the start of the name, because a user's key may contain dots and these same words. */}}
{{- define "gpustack-delivery.checkTree" }}
{{- $name := index . 0 }}
{{- $value := index . 1 }}
{{- if kindIs "map" $value }}
{{- range $key, $item := $value }}
{{- include "gpustack-delivery.checkTree" (list (printf "%s.%s" $name $key) $item) }}
{{- end }}
{{- else if kindIs "slice" $value }}
{{- range $index, $item := $value }}
{{- include "gpustack-delivery.checkTree" (list (printf "%s[%d]" $name $index) $item) }}
{{- end }}
{{- else if regexMatch "^(worker\\.warmUpPods\\.labels|modelManager\\.pools\\.[^.]+\\.nodeSelector)\\." $name }}
{{- /* The API server checks all other labels during the installation, but a warm-up Pod's only at the first prefetch. A
pool's go into every plugin's affinity, where Kubernetes up to 1.32 accepts an invalid one and then matches no node. */}}
{{- if hasPrefix "modelManager." $name }}
{{- include "gpustack-delivery.mustBeString" . }}
{{- end }}
{{- include "gpustack-delivery.mustBeText" . }}
{{- include "gpustack-delivery.mustMatch" (list $name $value "^([A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?$" "a label's value: at most 63 letters, digits, '-', '_' and '.', with a letter or digit at each end") }}
{{- else if regexMatch "^(worker\\.warmUpPods|monitoring\\.\\w+|\\w+)\\.((podLabels|labels|podAnnotations|annotations)\\.|extraArgs\\[|env\\[[0-9]+\\]\\.value$)" $name }}
{{- include "gpustack-delivery.mustBeText" . }}
{{- else if regexMatch "\\.(nodeSelector\\.|matchLabels\\.|values\\[|value$|tag$)" $name }}
{{- include "gpustack-delivery.mustBeString" . }}
{{- else if regexMatch "\\.resources\\.(requests|limits)\\." $name }}
{{- include "gpustack-delivery.mustMatch" (list $name $value "^ *\\+?[0-9.]+([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]+)? *$" "a Kubernetes quantity, such as 512Mi or 2Gi of memory, or 500m or 2 of CPU") }}
{{- end }}
{{- end }}

{{- /* Takes the values, and runs all these checks. */}}
{{- define "gpustack-delivery.checkForms" }}
{{- range $name := list "image" "worker" "modelManager" "networkPolicy" "volumeWebhook" "monitoring" }}
{{- include "gpustack-delivery.checkTree" (list $name (get $ $name)) }}
{{- end }}

{{- $withPaths := dict "modelManager" .modelManager }}
{{- range $name, $pool := .modelManager.pools }}
{{- if kindIs "map" $pool }}
{{- $place := print "modelManager.pools." $name }}
{{- $withPaths = merge $withPaths (dict $place $pool) }}
{{- include "gpustack-delivery.mustMatch" (list "the name of a pool in modelManager.pools" $name "^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$" "at most 63 lowercase letters, digits and '-', with a letter or digit at each end") }}
{{- if not $pool.nodeSelector }}
{{- fail (printf "%s needs a nodeSelector with the labels of its nodes, such as {karpenter.sh/nodepool: gpu}" $place) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $place, $part := $withPaths }}
{{- range $key := list "rootPath" "kubeletDir" "requiredMount" }}
{{- $path := index $part $key }}
{{- if or $path (ne $key "requiredMount") }}
{{- include "gpustack-delivery.mustMatch" (list (print $place "." $key) $path "^(/+\\.*[\\w-][\\w.-]*)+/*$" "the absolute path of a folder below /, written with letters, digits, '-', '_' and '.', and without the steps '.' and '..'") }}
{{- end }}
{{- end }}
{{- end }}
{{- include "gpustack-delivery.mustMatch" (list "modelManager.maxUnavailable" .modelManager.maxUnavailable "^([1-9][0-9]*|([1-9][0-9]?|100)%)$" "a number of nodes from 1 up, or a percentage from 1% to 100%") }}
{{- include "gpustack-delivery.mustMatch" (list "modelManager.startupTaint" .modelManager.startupTaint "^$|^([a-z0-9]([-a-z0-9.]*[a-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?$" "a taint's key without its value and effect, such as model.csi.gpustack.ai/agent-not-ready") }}
{{- include "gpustack-delivery.mustMatch" (list "monitoring.podMonitor.interval" .monitoring.podMonitor.interval "^([0-9]+(ms|s|m|h))*$" "a duration with its unit, such as 30s or 1m30s") }}
{{- include "gpustack-delivery.mustMatch" (list "monitoring.rules.runbook" .monitoring.rules.runbook "^$|^https?://[^#]+$" "a URL that begins with http:// or https:// and has no #, because each alert adds its own") }}
{{- if and .publicApi.port (lt (int .publicApi.port) 1024) }}
{{- fail "publicApi.port must be at least 1024, because the worker is not root, or 0 to use worker.webhookPort" }}
{{- end }}

{{- range $name, $part := dict "worker" .worker "modelManager" .modelManager }}
{{- if kindIs "map" $part.env }}
{{- fail (printf "%s.env must be a list, as in a Pod: [{name: NAME, value: VALUE}]" $name) }}
{{- end }}
{{- range $part.env }}
{{- if has .name (list "KUBERNETES_NODE_NAME" "KUBERNETES_POD_NAMESPACE") }}
{{- fail (printf "%s.env must not have %s, which is the chart's own variable" $name .name) }}
{{- end }}
{{- end }}
{{- range $index, $flag := $part.extraArgs }}
{{- if regexMatch "^--[a-z-]+ " (toString $flag) }}
{{- fail (printf "%s.extraArgs[%d] has a space after the flag's name; write it as --FLAG=VALUE" $name $index) }}
{{- end }}
{{- end }}
{{- end }}

{{- $labels := dict "worker.podLabels" .worker.podLabels "modelManager.podLabels" .modelManager.podLabels }}
{{- range $name, $part := .monitoring }}
{{- $labels = merge $labels (dict (printf "monitoring.%s.labels" $name) $part.labels) }}
{{- end }}
{{- range $name, $given := $labels }}
{{- range $key, $_ := $given }}
{{- if regexMatch "^(app\\.kubernetes\\.io/(name|instance|component|version|managed-by)|model\\.csi\\.gpustack\\.ai/pool)$" $key }}
{{- fail (printf "%s must not have %s, which is the chart's own label" $name $key) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $key, $_ := (default (dict) .worker.warmUpPods).labels }}
{{- if regexMatch "^(worker\\.gpustack\\.ai/|kueue\\.x-k8s\\.io/queue-name$)" $key }}
{{- fail (printf "worker.warmUpPods.labels must not have %s: the worker finds these Pods by its own labels, and keeps them out of queues" $key) }}
{{- end }}
{{- end }}
{{- end }}
