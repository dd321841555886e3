{{- define "stor.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "stor.labels" -}}
app.kubernetes.io/name: stor
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{- define "stor.is" -}}
app.kubernetes.io/name: stor
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- /* Directory on each node that holds the driver's sockets and the satellite's state. */ -}}
{{- define "stor.place" -}}
{{ .Values.kubeletDir }}/plugins/{{ .Values.driver }}
{{- end }}

{{- define "stor.urls" -}}
{{- $port := index . 1 -}}
{{- $urls := list -}}
{{- range (index . 0).Values.controllers }}{{ $urls = append $urls (printf "https://%s:%v" . $port) }}{{ end -}}
{{ join "," $urls }}
{{- end }}

{{/* Whether to render snapshot support. Without the snapshot CRDs, Kubernetes would reject its objects. */}}
{{- define "stor.snapshots" -}}
{{- if and .Values.snapshots.enabled (or .Values.snapshots.always (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1")) -}}
yes
{{- end -}}
{{- end -}}
