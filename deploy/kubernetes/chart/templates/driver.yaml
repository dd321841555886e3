{{- if not .Values.controllers }}{{ fail "controllers is required: set it to the hosts of the Stor controllers, for example --set controllers={10.0.0.11,10.0.0.12,10.0.0.13}" }}{{ end }}
{{- if not .Values.tenant }}{{ fail "tenant is required: set it to the Stor tenant of this Kubernetes cluster (see storctl tenant create)" }}{{ end }}
{{- if not .Values.nfs.enabled }}
{{- range (lookup "v1" "Service" .Release.Namespace "").items }}
{{- if eq (dig "metadata" "labels" "stor.dev/nfs-driver" "" .) $.Values.driver }}
{{- fail (printf "cannot turn off nfs.enabled while volume %s is shared: stop the pods that use it" (dig "metadata" "annotations" "stor.dev/volume" "" .)) }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driver }}
  labels: {{- include "stor.labels" . | nindent 4 }}
spec:
  attachRequired: true
  podInfoOnMount: false
  {{- /* Older API servers may reject a change of the policy, which would fail the upgrade. */}}
  {{- $existing := dict }}
  {{- if semverCompare "<1.30.0-0" .Capabilities.KubeVersion.Version }}
  {{- $existing = lookup "storage.k8s.io/v1" "CSIDriver" "" .Values.driver }}
  {{- end }}
  fsGroupPolicy: {{ dig "spec" "fsGroupPolicy" "File" $existing }}
  seLinuxMount: true
  storageCapacity: {{ .Values.topology }}
  volumeLifecycleModes: [Persistent]
