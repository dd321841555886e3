{{- with .Values.changedBlocks }}
{{- if .enabled }}
{{- if not .authority }}{{ fail "changedBlocks.authority is required: set it to the CA certificate that signed tls.crt in changedBlocks.secret, for example --set-file changedBlocks.authority=ca.pem" }}{{ end }}
{{- $name := printf "%s-changed-blocks" $.Release.Name -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "stor.labels" $ | nindent 4 }}
spec:
  selector: {{- include "stor.is" $ | nindent 4 }}
    app.kubernetes.io/component: controller
  ports:
    - {name: grpc, port: 6443, targetPort: changed-blocks}
---
# Lets backup applications discover the service. The name must be the driver name.
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: {{ $.Values.driver }}
  labels: {{- include "stor.labels" $ | nindent 4 }}
spec:
  address: {{ $name }}.{{ $.Release.Namespace }}:6443
  audience: {{ .audience }}
  caCert: {{ .authority | b64enc }}
{{- end }}
{{- end }}
