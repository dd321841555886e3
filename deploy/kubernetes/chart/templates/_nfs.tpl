{{/*
The spec of an NFS server's pod. The driver adds the volume's arguments and the names of its Secrets. It has no
emptyDir, which would block `kubectl drain`.
*/}}
{{- define "stor.nfsPod" -}}
restartPolicy: Never
automountServiceAccountToken: false
enableServiceLinks: false
{{- /* In a graceful node shutdown, critical pods stop after their clients. */}}
priorityClassName: {{ .Values.controller.priorityClassName | default "" | quote }}
imagePullSecrets: {{ toJson (.Values.imagePullSecrets | default list) }}
nodeSelector: {{ toJson (merge (dict) (.Values.nfs.nodeSelector | default dict) (.Values.node.nodeSelector | default dict) (dict "kubernetes.io/os" "linux")) }}
tolerations: {{ toJson (.Values.nfs.tolerations | default list) }}
affinity:
  {{- include "stor.nodeAffinity" . | nindent 2 }}
  {{- /* If the leading controller pod dies with the server, the failover waits for an election. */}}
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 50
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "stor.is" . | nindent 14 }}
              app.kubernetes.io/component: controller
containers:
  - name: server
    image: {{ .Values.nfs.image | default (printf "%s-nfs:%v" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion)) | quote }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    command:
      - stor-csi
      - nfs-server
      - --satellite=/var/lib/stor/satellite/local.sock
      - --clients-file=/etc/stor/pod/clients
      - --keyless-clients-file=/etc/stor/pod/keyless-clients
      - --mount-key-file=/etc/stor/mount-key/key
      - --key-file=/etc/stor/secret/key
    env: {{- include "stor.trimVariables" . }}
    terminationMessagePolicy: FallbackToLogsOnError
    resources: {{ toJson (.Values.nfs.resources | default dict) }}
    securityContext: {privileged: true}
    volumeMounts:
      {{- /* Without propagation, the pod would keep the FUSE mounts of other volumes. */}}
      - {name: satellite, mountPath: /var/lib/stor/satellite, mountPropagation: HostToContainer}
      - {name: dev, mountPath: /dev}
      - {name: pod, mountPath: /etc/stor/pod}
      - {name: secret, mountPath: /etc/stor/secret}
      - {name: mount-key, mountPath: /etc/stor/mount-key}
    {{- /* The default is in /dev, which is the node's. */}}
    terminationMessagePath: /run/termination-log
volumes:
  - {name: satellite, hostPath: {path: {{ include "stor.place" . }}/satellite, type: Directory}}
  - {name: dev, hostPath: {path: /dev}}
  - name: pod
    downwardAPI:
      items:
        - {path: clients, fieldRef: {fieldPath: "metadata.annotations['stor.dev/clients']"}}
        - {path: keyless-clients, fieldRef: {fieldPath: "metadata.annotations['stor.dev/keyless-clients']"}}
  - {name: mount-key, secret: {optional: false}}
  - {name: secret, secret: {optional: true}}
{{- end -}}
