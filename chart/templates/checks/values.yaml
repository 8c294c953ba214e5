{{- /* Rejects values that would render but not run. Helm renders the deepest directory first, so these errors come first.
The schema has no required keys, so that editors can validate partial values files. */}}
{{- define "gpustack-delivery.needs" }}
{{- $place := index . 0 }}
{{- $values := index . 1 }}
{{- range $key := index . 2 }}
{{- if not (hasKey $values $key) }}
{{- fail (printf "%s%s must not be null: leave it out to have its default, and upgrade with --reset-then-reuse-values, not --reuse-values" $place $key) }}
{{- end }}
{{- end }}
{{- end }}
{{- include "gpustack-delivery.needs" (list "" .Values (list "image" "enabled" "priorityClassQuota" "worker" "publicApi" "modelManager" "networkPolicy" "consumers" "podWebhook" "volumeWebhook" "monitoring")) }}
{{- include "gpustack-delivery.needs" (list "image." .Values.image (list "repository")) }}
{{- include "gpustack-delivery.needs" (list "worker." .Values.worker (list "enabled" "webhookPort" "deliveryMode" "allSecrets" "createPods" "uninstallJob")) }}
{{- include "gpustack-delivery.needs" (list "publicApi." .Values.publicApi (list "enabled" "port")) }}
{{- include "gpustack-delivery.needs" (list "consumers." .Values.consumers (list "enabled")) }}
{{- include "gpustack-delivery.needs" (list "podWebhook." .Values.podWebhook (list "claims" "preferWarmNodes")) }}
{{- include "gpustack-delivery.needs" (list "volumeWebhook." .Values.volumeWebhook (list "enabled")) }}
{{- include "gpustack-delivery.needs" (list "monitoring." .Values.monitoring (list "podMonitor" "rules" "dashboard")) }}
{{- with .Values.modelManager }}
{{- include "gpustack-delivery.needs" (list "modelManager." . (list "enabled" "rootPath" "kubeletDir" "securePort" "port" "peerSync" "registrar" "networkPolicy")) }}
{{- include "gpustack-delivery.needs" (list "modelManager.peerSync." .peerSync (list "maxServingStreams" "streamsPerSource")) }}
{{- include "gpustack-delivery.needs" (list "modelManager.networkPolicy." .networkPolicy (list "enabled")) }}
{{- end }}
{{- include "gpustack-delivery.checkForms" .Values }}
{{- if not .Values.enabled }}
{{- fail "enabled=false works only as the `condition` of a parent chart's dependency; here set worker.enabled or modelManager.enabled" }}
{{- end }}
{{- with (default (dict) .Values.global).imageRegistry }}
{{- if not (regexMatch "^[A-Za-z0-9][-A-Za-z0-9.]*(:[0-9]+)?(/[a-z0-9._-]+)*/?$" .) }}
{{- fail (printf "global.imageRegistry is a host with an optional port and path, such as registry.example/mirror; it is %q" .) }}
{{- end }}
{{- end }}
{{- $name := include "gpustack-delivery.fullname" . }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) }}
{{- $source := ternary "the release's name, or fullnameOverride in its place," "fullnameOverride" (empty .Values.fullnameOverride) }}
{{- fail (printf "%s must make names of Services: at most 52 lowercase letters, digits and '-', a letter first; it is %q" $source $name) }}
{{- end }}
{{- if not .Values.image.repository }}
{{- fail "image.repository is not set, and this chart has no default, because nobody publishes its image: build and push one as docs/installing.md says, and add --set image.repository=REGISTRY/gpustack-delivery" }}
{{- end }}
{{- /* `helm upgrade --reuse-values` carries over the default of 0.6.0, which would run a stranger's image with privileges. */}}
{{- if and (eq .Values.image.repository "docker.io/gpustack/gpustack-delivery") (not (include "gpustack-delivery.publishedDigest" .)) }}
{{- fail "image.repository has the default of 0.6.0, where this project publishes no image: add --set image.repository=REGISTRY/gpustack-delivery, or gpustack/gpustack-delivery if your nodes have your own build under that name" }}
{{- end }}
{{- if not (regexMatch "^([^/@\\s]+/)?[a-z0-9]([a-z0-9._/-]*[a-z0-9])?(@sha256)?$" .Values.image.repository) }}
{{- fail (printf "image.repository is an image's name without tag and digest, such as registry.example/gpustack-delivery; those belong in image.tag, as TAG or TAG@sha256:DIGEST. It is %q" .Values.image.repository) }}
{{- end }}
{{- if not (regexMatch "^([A-Za-z0-9_][A-Za-z0-9_.-]{0,127}(@[a-z0-9]+:[0-9a-f]+)?)?$" (default "" .Values.image.tag)) }}
{{- fail (printf "image.tag is TAG or TAG@sha256:DIGEST, such as %s@sha256:0123…; it is %q" .Chart.AppVersion .Values.image.tag) }}
{{- end }}
{{- if and .Values.volumeWebhook.enabled (not .Values.worker.enabled) }}
{{- fail "volumeWebhook.enabled needs the worker, which answers the webhook: set worker.enabled=true, or volumeWebhook.enabled=false" }}
{{- end }}
{{- if and .Values.consumers.enabled (not .Values.worker.createPods) }}
{{- fail "consumers.enabled needs the right to create Pods: set worker.createPods=true, or consumers.enabled=false" }}
{{- end }}
{{- if eq (int .Values.modelManager.securePort) (int .Values.modelManager.port) }}
{{- fail "modelManager.securePort and modelManager.port must be different ports" }}
{{- end }}
{{- if and .Values.modelManager.startupTaint (not .Values.worker.enabled) }}
{{- fail "modelManager.startupTaint needs the worker, which takes the taint away: set worker.enabled=true, or leave startupTaint empty" }}
{{- end }}
{{- if and (eq .Values.worker.deliveryMode "Engine") (contains "GPUSTACK_MODEL_ARTIFACT_DELIVERY_MODE" (toYaml .Values.worker.env)) }}
{{- fail "set worker.deliveryMode, or GPUSTACK_MODEL_ARTIFACT_DELIVERY_MODE in worker.env, and not both" }}
{{- end }}
{{- range .Values.modelManager.env }}
{{- if regexMatch "^GPUSTACK_MODEL_(ARTIFACT|STORE|PREFETCH)_" .name }}
{{- fail (printf "modelManager.env: only the worker reads the seeds of Settings; move %s to worker.env" .name) }}
{{- end }}
{{- if regexMatch "^MODEL_MANAGER_(KUBELET_DIR|CACHE_ROOT)$" .name }}
{{- fail (printf "modelManager.env: %s does not move the plugin; set modelManager.kubeletDir or modelManager.rootPath" .name) }}
{{- end }}
{{- end }}
{{- /* With these mistakes, traffic would go past the mirror or the limit that the administrator means to set. */}}
{{- $seeds := dict "HF_ENDPOINT" "HUGGINGFACE_ENDPOINT" "HUGGINGFACE_ENDPOINT" "HUGGINGFACE_ENDPOINT" "MODELSCOPE_DOMAIN" "MODELSCOPE_ENDPOINT" "MODELSCOPE_ENDPOINT" "MODELSCOPE_ENDPOINT" "AWS_ENDPOINT_URL" "S3_ENDPOINTS" "AWS_ENDPOINT_URL_S3" "S3_ENDPOINTS" "AWS_ENDPOINT_URL_STS" "S3_ENDPOINTS" "REQUESTS_CA_BUNDLE" "CA_BUNDLE" "CURL_CA_BUNDLE" "CA_BUNDLE" "AWS_CA_BUNDLE" "CA_BUNDLE" }}
{{- range $part := list "worker" "modelManager" }}
{{- range (get $.Values $part).env }}
{{- if hasKey $seeds .name }}
{{- fail (printf "%s.env: %s has no effect on deliveries; remove it, and put GPUSTACK_MODEL_ARTIFACT_%s into worker.env, as docs/reference/settings.md describes" $part .name (get $seeds .name)) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $key, $_ := .Values.global }}
{{- if and (ne $key "imageRegistry") (regexMatch "(?i)^images?[-_]?regist[a-z]{0,4}$" $key) (not $.Values.global.imageRegistry) }}
{{- fail (printf "global.%s has no effect, so images would come from their own registries; set global.imageRegistry" $key) }}
{{- end }}
{{- end }}
{{- range $key, $given := .Values.networkPolicy }}
{{- if and $given (ne (toJson $given) "[{}]") (not $.Values.modelManager.networkPolicy.enabled) }}
{{- fail (printf "networkPolicy.%s has no effect while modelManager.networkPolicy.enabled is false; remove one of them" $key) }}
{{- end }}
{{- end }}
{{- /* Any Pod can label itself as Prometheus, so only the administrator can say which to admit. */}}
{{- with .Values.modelManager }}
{{- if and $.Values.monitoring.podMonitor.enabled .enabled .networkPolicy.enabled (not .networkPolicy.scrapers) }}
{{- fail "monitoring.podMonitor.enabled needs modelManager.networkPolicy.scrapers, or Prometheus cannot reach the plugins; name its namespace, as in [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]" }}
{{- end }}
{{- end }}
{{- range .Values.worker.extraArgs }}
{{- if regexMatch "^--(namespace|model-manager-service-account|(pod-)?webhook-.*|public-api-.*|certificate-directory|watch-own-secrets|run-consumers|startup-taint|warm-up-.*|complete-volumes)(=.*)?$" (toString .) }}
{{- fail (printf "worker.extraArgs: %s is set by a value of its own; see values.yaml" .) }}
{{- end }}
{{- end }}
{{- range .Values.modelManager.extraArgs }}
{{- if regexMatch "^--(node-name|namespace|kubelet-dir|cache-root|csi-socket|secure-port|direct-writes|scrub-mib-per-second|peer-sync-port)(=.*)?$" (toString .) }}
{{- fail (printf "modelManager.extraArgs: %s is set by a value of its own; see values.yaml" .) }}
{{- end }}
{{- end }}
{{- $kubeletDir := include "gpustack-delivery.path" .Values.modelManager.kubeletDir }}
{{- range include "gpustack-delivery.pools" .Values.modelManager | fromYaml }}
{{- $rootPath := include "gpustack-delivery.path" .rootPath }}
{{- $requiredMount := include "gpustack-delivery.path" .requiredMount }}
{{- if and $.Values.modelManager.enabled (eq $rootPath $kubeletDir) }}
{{- fail (printf "%s.rootPath must be a directory of its own and not kubelet's; use %s/models, for example" .place $kubeletDir) }}
{{- end }}
{{- if not (hasPrefix (printf "%s/" $requiredMount) (printf "%s/" $rootPath)) }}
{{- fail (printf "%s.requiredMount must be %s.rootPath or a folder above it, or else empty; it is %q" .place .place $requiredMount) }}
{{- end }}
{{- end }}
