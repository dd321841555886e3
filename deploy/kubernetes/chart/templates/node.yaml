{{- if not .Values.resetNodes }}
{{- $place := include "stor.place" . -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "stor.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "stor.is" . | nindent 6 }}
      app.kubernetes.io/component: node
  updateStrategy:
    rollingUpdate: {maxUnavailable: {{ .Values.node.maxUnavailable | default (include "stor.maxUnavailable" .) }}}
  template:
    metadata:
      labels: {{- include "stor.labels" . | nindent 8 }}
        app.kubernetes.io/component: node
      {{- if include "stor.hasTokens" . }}
      annotations: {checksum/join-token: {{ .Values.secret.joinToken | toString | sha256sum | quote }}}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # The kernel's block device drivers communicate with processes in the host's network namespace. The
      # host's PID namespace lets engines outlive the pod.
      hostNetwork: true
      hostPID: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- include "stor.scheduling" (list . "node") | nindent 6 }}
      affinity: {{- include "stor.nodeAffinity" . | nindent 8 }}
      containers:
        - name: satellite
          image: {{ include "stor.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - stor-satellite
            - run
            - --node={{ .Values.tenant }}.$(NODE)
            - --state-dir={{ $place }}/satellite
            - --device-dir=/dev/stor
            - --join-token-file=/etc/stor/join-token
            {{- with .Values.node.controlGroup }}
            - --control-group={{ . }}
            {{- end }}
            {{- with .Values.node.transports }}
            - --transports={{ . }}
            {{- end }}
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # Replace state from another installation.
            - {name: STOR_REJOIN, value: "true"}
            - {name: STOR_CONTROLLER, value: {{ include "stor.urls" (list . .Values.satellitePort) | quote }}}
          {{- /* Without their own control group, the engines would be killed with the satellite. */}}
          {{- if .Values.node.controlGroup }}
          {{- include "stor.liveness" (list . (list "stor-satellite" "probe" (printf "--state-dir=%s/satellite" $place))) }}
          {{- end }}
          resources: {{- toYaml .Values.node.resources | nindent 12 }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: groups, mountPath: /sys/fs/cgroup}
            - {name: sockets, mountPath: /run/stor}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
            - {name: secret, mountPath: /etc/stor, readOnly: true}
        - name: driver
          image: {{ include "stor.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [stor-csi, node]
          env:
            - {name: CSI_ENDPOINT, value: "unix://{{ $place }}/csi.sock"}
            - {name: STOR_CSI_DRIVER, value: {{ .Values.driver | quote }}}
            - {name: STOR_SATELLITE, value: {{ $place }}/satellite/local.sock}
            - {name: STOR_MAX_VOLUMES, value: {{ .Values.node.maxVolumes | quote }}}
            - {name: STOR_UNMOUNT_SECONDS, value: {{ .Values.node.unmountSeconds | quote }}}
            {{- include "stor.trimVariables" . }}
            {{- if .Values.topology }}
            # Kubernetes 1.35 and later copy this label from the node to the pod.
            - {name: STOR_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            {{- end }}
          {{- include "stor.liveness" (list . (list "stor-csi" "probe")) }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
        - name: registrar
          image: {{ .Values.sidecars.registrar }}
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path={{ $place }}/csi.sock]
          # With SELinux enforcing, an unprivileged container cannot open the driver's socket.
          securityContext: {privileged: true}
          volumeMounts:
            - {name: csi, mountPath: /csi}
            - {name: registry, mountPath: /registration}
      volumes:
        - {name: kubelet, hostPath: {path: {{ .Values.kubeletDir }}, type: Directory}}
        - {name: csi, hostPath: {path: {{ $place }}, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: {{ .Values.kubeletDir }}/plugins_registry, type: DirectoryOrCreate}}
        - {name: dev, hostPath: {path: /dev}}
        - {name: groups, hostPath: {path: /sys/fs/cgroup}}
        # Holds the sockets of engines, which outlive the pod, if a path in the kubelet directory is too long.
        - {name: sockets, hostPath: {path: /run/stor, type: DirectoryOrCreate}}
        - {name: modules, hostPath: {path: /lib/modules}}
        - name: secret
          secret:
            secretName: {{ include "stor.secret" . }}
            items: [{key: join-token, path: join-token}]
{{- end }}
