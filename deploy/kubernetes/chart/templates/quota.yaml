{{- $classes := list .Values.controller.priorityClassName .Values.node.priorityClassName | compact | uniq }}
{{- if and .Values.resourceQuota $classes }}
# GKE admits pods of the system priority classes only if a quota covers them. The limit is never reached.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ .Release.Name }}-priority
  namespace: {{ .Release.Namespace }}
  labels: {{- include "stor.labels" . | nindent 4 }}
spec:
  hard: {pods: 100k}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: {{ toJson $classes }}}
{{- end }}
