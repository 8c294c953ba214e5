{{- if .Values.worker.enabled }}
{{- $ownApiPort := include "gpustack-delivery.ownApiPort" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
    app.kubernetes.io/component: worker
  annotations:
    worker.gpustack.ai/installed-with: {{ include "gpustack-delivery.installedWith" . | trim | quote }}
spec:
  replicas: {{ .Values.worker.replicas }}
  {{- if .Values.worker.hostNetwork }}
  # A node has the port only once, so a new Pod may need the node of an old one.
  strategy:
    rollingUpdate:
      maxUnavailable: 1
  {{- end }}
  selector:
    matchLabels:
      {{- include "gpustack-delivery.selector" . | nindent 6 }}
      app.kubernetes.io/component: worker
  template:
    metadata:
      labels:
        {{- include "gpustack-delivery.labels" . | nindent 8 }}
        app.kubernetes.io/component: worker
        {{- if .Values.publicApi.enabled }}
        worker.gpustack.ai/public-api: on-webhook-port
        {{- end }}
        {{- with .Values.worker.podLabels }}
        {{- include "gpustack-delivery.textMap" . | trim | nindent 8 }}
        {{- end }}
      {{- with .Values.worker.podAnnotations }}
      annotations:
        {{- include "gpustack-delivery.textMap" . | trim | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name }}-worker
      {{- with .Values.worker.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      {{- if .Values.worker.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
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
      {{- with .Values.worker.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      # Spread replicas to survive a node failure or drain. Count per revision, or old Pods would push both new ones
      # onto one node during an upgrade.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              {{- include "gpustack-delivery.selector" . | nindent 14 }}
              app.kubernetes.io/component: worker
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
          args:
            - worker
            - --namespace=$(KUBERNETES_POD_NAMESPACE)
            - --model-manager-service-account={{ .Release.Name }}-model-manager
            - --webhook-port={{ .Values.worker.webhookPort }}
            - --webhook-service={{ .Release.Name }}-worker
            - --webhook-configuration={{ .Release.Name }}
            {{- with include "gpustack-delivery.podWebhooks" . }}
            - --pod-webhook-configuration={{ . }}
            {{- end }}
            {{- if eq (toString .Values.worker.allSecrets) "false" }}
            - --watch-own-secrets
            {{- end }}
            {{- if .Values.consumers.enabled }}
            - --run-consumers
            {{- end }}
            {{- with .Values.modelManager.startupTaint }}
            - --startup-taint={{ . }}
            {{- end }}
            {{- with .Values.worker.warmUpPods }}
            {{- range $key, $value := .labels }}
            - {{ printf "--warm-up-pod-label=%s=%s" $key (include "gpustack-delivery.text" $value) | quote }}
            {{- end }}
            {{- range $key, $value := .annotations }}
            - {{ printf "--warm-up-pod-annotation=%s=%s" $key (include "gpustack-delivery.text" $value) | quote }}
            {{- end }}
            {{- range .pullSecrets }}
            - {{ printf "--warm-up-pull-secret=%s" (include "gpustack-delivery.secretName" .) | quote }}
            {{- end }}
            {{- end }}
            {{- if .Values.volumeWebhook.enabled }}
            - --complete-volumes
            {{- end }}
            {{- if .Values.publicApi.enabled }}
            - --public-api-service={{ .Release.Name }}-public-api
            - --public-api-port={{ $ownApiPort | default .Values.worker.webhookPort }}
            {{- end }}
            {{- if .Values.worker.certificateSecret }}
            - --certificate-directory=/certificate
            {{- end }}
            {{- range .Values.worker.extraArgs }}
            - {{ include "gpustack-delivery.text" . | quote }}
            {{- end }}
          env:
            - name: KUBERNETES_POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            {{- if not (contains "GPUSTACK_MODEL_ARTIFACT_DELIVERY_MODE" (toYaml .Values.worker.env)) }}
            - name: GPUSTACK_MODEL_ARTIFACT_DELIVERY_MODE
              value: {{ .Values.worker.deliveryMode | default "Node" }}
            {{- end }}
            {{- $global := default (dict) .Values.global }}
            {{- if and $global.imageRegistry (not (contains "GPUSTACK_MODEL_PREFETCH_WARMUP_IMAGE" (toYaml .Values.worker.env))) }}
            - name: GPUSTACK_MODEL_PREFETCH_WARMUP_IMAGE
              value: {{ include "gpustack-delivery.mirrored" (list . "gpustack/mirrored-python:3.12-alpine") | quote }}
            {{- end }}
            {{- with .Values.worker.env }}
            {{- include "gpustack-delivery.env" . | trim | nindent 12 }}
            {{- end }}
          ports:
            - name: webhook
              containerPort: {{ .Values.worker.webhookPort }}
            {{- with $ownApiPort }}
            - name: public-api
              containerPort: {{ . }}
            {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          # Keep serving until the API servers have seen the endpoint's removal.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"]
          startupProbe:
            httpGet: {path: /readyz, port: webhook, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: webhook, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          # Restart a hung worker quickly: it blocks quotas and garbage collection in a starting controller manager.
          livenessProbe:
            httpGet: {path: /livez, port: webhook, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 10
          {{- with .Values.worker.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- if .Values.worker.certificateSecret }}
            - name: certificate
              mountPath: /certificate
              readOnly: true
            {{- end }}
      volumes:
        {{- if .Values.worker.certificateSecret }}
        - name: certificate
          secret:
            secretName: {{ .Values.worker.certificateSecret | quote }}
        {{- end }}
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "gpustack-delivery.selector" . | nindent 4 }}
    app.kubernetes.io/component: worker
  ports:
    - name: webhook
      port: 443
      targetPort: webhook
{{- if gt (int .Values.worker.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # Otherwise workers that are not ready would keep their nodes from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "gpustack-delivery.selector" . | nindent 6 }}
      app.kubernetes.io/component: worker
{{- end }}
{{- end }}
