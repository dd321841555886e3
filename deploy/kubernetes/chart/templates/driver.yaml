{{- if not .Values.controllers }}{{ fail "controllers is required: set it to the hosts of the Stor controllers, for example --set controllers={10.0.0.11,10.0.0.12,10.0.0.13}" }}{{ end }}
{{- if not .Values.tenant }}{{ fail "tenant is required: set it to the Stor tenant of this Kubernetes cluster (see storctl tenant create)" }}{{ end }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driver }}
  labels: {{- include "stor.labels" . | nindent 4 }}
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: ReadWriteOnceWithFSType
  seLinuxMount: true
  storageCapacity: {{ .Values.topology }}
  volumeLifecycleModes: [Persistent]
