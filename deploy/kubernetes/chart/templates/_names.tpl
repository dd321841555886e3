{{- /*
`helm upgrade --reuse-values` supplies no defaults for values that were added since the installed chart. Every
template must therefore work without the values that the previous release lacks.
*/ -}}

{{- define "stor.image" -}}
{{ .Values.image.repository | required "image.repository is required, because this chart is not from a release: build the image with deploy/image/build, push it, and add --set image.repository=REGISTRY/stor" }}:{{ .Values.image.tag | default .Chart.AppVersion }}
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
{{- range (index . 0).Values.controllers -}}
{{- $host := toString . -}}
{{- if regexMatch "/|^([^:]*|\\[.*\\]):[0-9]*$" $host -}}
{{- fail (printf "controllers has %s: give only host names or IP addresses, and set ports with apiPort and satellitePort" $host) -}}
{{- end -}}
{{- if and (contains ":" $host) (not (hasPrefix "[" $host)) }}{{ $host = printf "[%s]" $host }}{{ end -}}
{{- $urls = append $urls (printf "https://%s:%v" $host $port) -}}
{{- end -}}
{{ join "," $urls }}
{{- end }}

{{/* Whether to render snapshot support. Without the snapshot CRDs, Kubernetes would reject its objects. */}}
{{- define "stor.snapshots" -}}
{{- if and .Values.snapshots.enabled (or .Values.snapshots.always (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1")) -}}
yes
{{- end -}}
{{- end -}}

{{/* Whether the values hold the tokens, instead of the name of a Secret. */}}
{{- define "stor.hasTokens" -}}
{{- if kindIs "map" .Values.secret }}{{ if or .Values.secret.token .Values.secret.joinToken }}yes{{ end }}{{ end -}}
{{- end -}}

{{- define "stor.secret" -}}
{{- if include "stor.hasTokens" . }}{{ .Release.Name }}-tokens
{{- else if kindIs "string" .Values.secret }}{{ .Values.secret }}
{{- else }}stor
{{- end -}}
{{- end -}}

{{/* The StorageClasses to render, as a JSON object with the list `classes`. */}}
{{- define "stor.classes" -}}
{{- $classes := list -}}
{{- range .Values.storageClasses -}}
{{- $existing := lookup "storage.k8s.io/v1" "StorageClass" "" .name -}}
{{- $isOurs := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $existing) $.Release.Name -}}
{{- if or (not .optional) $.Values.optionalClasses $isOurs }}{{ $classes = append $classes . }}{{ end -}}
{{- end -}}
{{ toJson (dict "classes" $classes) }}
{{- end -}}
