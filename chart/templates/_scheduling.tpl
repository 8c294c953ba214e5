{{- /* The system priority classes of our Pods, as the items of a list; empty if there is to be no quota for them. */}}
{{- define "gpustack-delivery.quotaClasses" -}}
{{- $classes := list }}
{{- range list .Values.worker .Values.modelManager }}
{{- if and .enabled (hasPrefix "system-" (default "" .priorityClassName)) }}
{{- $classes = concat $classes (list .priorityClassName) }}
{{- end }}
{{- end }}
{{- if and $classes .Values.priorityClassQuota }}
{{- uniq $classes | toYaml }}
{{- end }}
{{- end }}

{{- /* Takes modelManager.affinity and a pool's choices, and returns the affinity narrowed to that pool. It also excludes the
nodes that run no DaemonSets: Fargate's, and virtual kubelets such as AKS's virtual nodes. The plugin tolerates their
taints, and its Pods there would stall every rollout.
A node has to match only one term, so each term is narrowed. An empty term matches no node, and has to stay so. */}}
{{- define "gpustack-delivery.pluginAffinity" -}}
{{- $fargate := dict "key" "eks.amazonaws.com/compute-type" "operator" "NotIn" "values" (list "fargate") }}
{{- $virtual := dict "key" "type" "operator" "NotIn" "values" (list "virtual-kubelet") }}
{{- $affinity := default (dict) (index . 0) }}
{{- $choices := index . 1 }}
{{- $required := default (dict) (default (dict) $affinity.nodeAffinity).requiredDuringSchedulingIgnoredDuringExecution }}
{{- $terms := list }}
{{- range $term := default (list (dict "matchExpressions" (list $fargate))) $required.nodeSelectorTerms }}
{{- if or $term.matchExpressions $term.matchFields }}
{{- range $choices }}
{{- $expressions := concat (default (list) $term.matchExpressions) (list $fargate $virtual) . | uniq }}
{{- $terms = concat $terms (list (merge (dict "matchExpressions" $expressions) $term)) }}
{{- end }}
{{- else }}
{{- $terms = concat $terms (list $term) }}
{{- end }}
{{- end }}
{{- $nodeAffinity := dict "requiredDuringSchedulingIgnoredDuringExecution" (dict "nodeSelectorTerms" $terms) }}
{{- merge (dict "nodeAffinity" $nodeAffinity) $affinity | toYaml }}
{{- end }}
