{{- range (include "stor.classes" . | fromJson).classes }}
{{- if and (eq (toString (.parameters | default dict).encrypted) "true") (not $.Values.encryption.enabled) }}
{{- fail (printf "StorageClass %s is encrypted: set encryption.enabled, so that the provisioner may read its Secret" .name) }}
{{- end }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name }}
  labels: {{- include "stor.labels" $ | nindent 4 }}
  {{- if .default }}
  annotations: {storageclass.kubernetes.io/is-default-class: "true"}
  {{- end }}
provisioner: {{ $.Values.driver }}
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ .volumeBindingMode | default "Immediate" }}
parameters:
  csi.storage.k8s.io/fstype: {{ .fsType | default "ext4" }}
  {{- /* Parameters are immutable, so a class that exists without a sector size stays without one. */}}
  {{- $existing := lookup "storage.k8s.io/v1" "StorageClass" "" .name }}
  {{- $parameters := .parameters | default dict }}
  {{- if and $existing (not (hasKey ($existing.parameters | default dict) "sectorSize")) }}
  {{- $parameters = omit $parameters "sectorSize" }}
  {{- end }}
  {{- range $key, $value := $parameters }}
  {{ $key }}: {{ $value | quote }}
  {{- end }}
{{- with .mountOptions }}
mountOptions: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- if and (include "stor.snapshots" .) .Values.snapshots.class }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.snapshots.class }}
  labels: {{- include "stor.labels" . | nindent 4 }}
driver: {{ .Values.driver }}
deletionPolicy: Delete
{{- if .Values.snapshots.freeze }}
parameters: {freeze: "true"}
{{- end }}
{{- if .Values.snapshots.groups }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1beta2
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ .Values.snapshots.class }}
  labels: {{- include "stor.labels" . | nindent 4 }}
driver: {{ .Values.driver }}
deletionPolicy: Delete
{{- if .Values.snapshots.freeze }}
parameters: {freeze: "true"}
{{- end }}
{{- end }}
{{- end }}
{{- if .Values.backups.remote }}
{{- if not (include "stor.snapshots" .) }}
{{- fail "backups.remote requires snapshot support: set snapshots.enabled, and install the snapshot CRDs" }}
{{- end }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.backups.class }}
  labels: {{- include "stor.labels" . | nindent 4 }}
driver: {{ .Values.driver }}
deletionPolicy: {{ .Values.backups.deletionPolicy }}
parameters:
  remote: {{ .Values.backups.remote | quote }}
  {{- if .Values.snapshots.freeze }}
  freeze: "true"
  {{- end }}
{{- end }}
