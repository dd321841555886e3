{{/* Scheduling fields and pull secrets of a pod. Takes the root and "controller" or "node". */}}
{{- define "stor.scheduling" -}}
{{- $root := index . 0 -}}
{{- $values := get $root.Values (index . 1) -}}
nodeSelector: {{- toYaml (merge (dict) ($values.nodeSelector | default dict) (dict "kubernetes.io/os" "linux")) | nindent 2 }}
{{- $tolerations := $values.tolerations | default list }}
{{- if and (eq (index . 1) "controller") $root.Values.failover.enabled }}
{{- /* If all controller pods are on the dead node, failover waits for a replacement: by default, five minutes. */}}
{{- range list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" }}
{{- $tolerations = append $tolerations (dict "key" . "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 10) }}
{{- end }}
{{- end }}
{{- with $tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Kubernetes counts the pods of dead nodes as unavailable, so without an allowance they would block a rollout. */}}
{{- define "stor.maxUnavailable" -}}
{{- $nodes := (lookup "v1" "Node" "" "").items | default list -}}
{{- $down := 0 -}}
{{- range $nodes }}{{ range .status.conditions -}}
{{- if and (eq .type "Ready") (ne .status "True") }}{{ $down = add1 $down }}{{ end -}}
{{- end }}{{ end -}}
{{- if $down }}{{ add $down (div (add (len $nodes) 9) 10) }}{{ else }}10%{{ end -}}
{{- end -}}

{{- define "stor.nodeAffinity" -}}
nodeAffinity:
  {{- with .Values.image.architectures }}
  requiredDuringSchedulingIgnoredDuringExecution:
    nodeSelectorTerms:
      - matchExpressions:
          - {key: kubernetes.io/arch, operator: In, values: {{ toJson . }}}
  {{- else }} {}
  {{- end }}
{{- end -}}

{{/*
The liveness probe of a container. Takes the root and a command. A process that hangs ignores SIGTERM, so the
grace period is short.
*/}}
{{- define "stor.liveness" -}}
{{- if (index . 0).Values.livenessProbes }}
          livenessProbe:
            exec: {command: {{ toJson (index . 1) }}}
            initialDelaySeconds: 20
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 3
            terminationGracePeriodSeconds: 10
{{- end }}
{{- end -}}

{{- define "stor.trimVariables" -}}
{{- range $name, $value := dict "STOR_TRIM_INTERVAL" .Values.node.trimInterval "STOR_TRIM_RATE" .Values.node.trimRate }}
{{- if not (kindIs "invalid" $value) }}
            - {name: {{ $name }}, value: {{ kindIs "float64" $value | ternary (int64 $value) $value | quote }}}
{{- end }}
{{- end }}
{{- end -}}

{{/* The metadata of a hook object. Takes `root`, `name` and `events`, and optionally `weight` and `isClusterWide`. */}}
{{- define "stor.hookMetadata" -}}
metadata:
  name: {{ .name }}
  {{- if not .isClusterWide }}
  namespace: {{ .root.Release.Namespace }}
  {{- end }}
  labels: {{- include "stor.labels" .root | nindent 4 }}
  annotations:
    helm.sh/hook: {{ .events }}
    helm.sh/hook-weight: {{ .weight | default 0 | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end -}}

{{/*
A hook that runs kubectl once, with the permissions of one RBAC rule. Helm removes it afterwards. The pod meets
the `restricted` Pod Security Standard. Takes `root`, `name`, `events`, `rule` and `args`, and optionally
`manifest`, which the job can read from /input/manifest.yaml.
*/}}
{{- define "stor.kubectlHook" -}}
apiVersion: v1
kind: ServiceAccount
{{ include "stor.hookMetadata" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
{{ include "stor.hookMetadata" (merge (dict "isClusterWide" true) (pick . "root" "name" "events")) }}
rules: {{- toYaml (list .rule) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
{{ include "stor.hookMetadata" (merge (dict "isClusterWide" true "weight" 1) (pick . "root" "name" "events")) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .name }}}
subjects: [{kind: ServiceAccount, name: {{ .name }}, namespace: {{ .root.Release.Namespace }}}]
{{- if .manifest }}
---
apiVersion: v1
kind: ConfigMap
{{ include "stor.hookMetadata" . }}
data:
  manifest.yaml: | {{- .manifest | nindent 4 }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
{{ include "stor.hookMetadata" (merge (dict "weight" 2) (pick . "root" "name" "events")) }}
spec:
  activeDeadlineSeconds: 240
  template:
    spec:
      serviceAccountName: {{ .name }}
      restartPolicy: Never
      nodeSelector: {kubernetes.io/os: linux}
      {{- with .root.Values.controller.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .root.Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext: {runAsNonRoot: true, runAsUser: 65534, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: kubectl
          image: {{ .root.Values.sidecars.kubectl }}
          command: [kubectl]
          args: {{ toJson .args }}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          {{- if .manifest }}
          volumeMounts: [{name: input, mountPath: /input}]
      volumes: [{name: input, configMap: {name: {{ .name }}}}]
          {{- end }}
{{- end -}}
