apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "stor.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {{- include "stor.is" . | nindent 6 }}
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels: {{- include "stor.labels" . | nindent 8 }}
        app.kubernetes.io/component: controller
      {{- if include "stor.hasTokens" . }}
      annotations: {checksum/token: {{ .Values.secret.token | toString | sha256sum | quote }}}
      {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name }}-controller
      # A driver that has lost Stor terminates its sidecars, so that those of another pod take over.
      shareProcessNamespace: true
      {{- include "stor.scheduling" (list . "controller") | nindent 6 }}
      affinity:
        {{- if not (hasKey (.Values.controller.affinity | default dict) "nodeAffinity") }}
        {{- include "stor.nodeAffinity" . | nindent 8 }}
        {{- end }}
        {{- if .Values.controller.affinity }}
        {{- toYaml .Values.controller.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "stor.is" . | nindent 20 }}
                    app.kubernetes.io/component: controller
        {{- end }}
      containers:
        - name: driver
          image: {{ include "stor.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [stor-csi, controller]
          env:
            - {name: CSI_ENDPOINT, value: "unix:///csi/csi.sock"}
            - {name: STOR_CSI_DRIVER, value: {{ .Values.driver | quote }}}
            - {name: STOR_URL, value: {{ include "stor.urls" (list . .Values.apiPort) | quote }}}
            - {name: STOR_TENANT, value: {{ .Values.tenant | quote }}}
            - {name: STOR_TOKEN_FILE, value: /etc/stor/token}
            - {name: STOR_CUT_OFF_SECONDS, value: {{ .Values.controller.cutOffSeconds | quote }}}
            - {name: STOR_MAX_VOLUMES, value: {{ .Values.node.maxVolumes | quote }}}
            {{- if .Values.failover.enabled }}
            - {name: STOR_FAILOVER, value: "true"}
            - {name: STOR_UNMOUNT_SECONDS, value: {{ .Values.node.unmountSeconds | quote }}}
            {{- end }}
            {{- if .Values.nfs.enabled }}
            - {name: STOR_NFS_NETWORK_POLICY, value: {{ .Values.nfs.networkPolicy | quote }}}
            {{- with .Values.nfs.extraClients }}
            - {name: STOR_NFS_EXTRA_CLIENTS, value: {{ join "," . | quote }}}
            {{- end }}
            - name: STOR_NFS_POD
              value: |- {{- include "stor.nfsPod" . | fromYaml | toJson | nindent 16 }}
            {{- end }}
            {{- if .Values.topology }}
            - {name: STOR_TOPOLOGY, value: "true"}
            {{- end }}
          {{- include "stor.liveness" (list . (list "stor-csi" "probe")) }}
          resources: {{- toYaml .Values.controller.resources | nindent 12 }}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: csi, mountPath: /csi}
            - {name: secret, mountPath: /etc/stor, readOnly: true}
        - name: provisioner
          image: {{ .Values.sidecars.provisioner }}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            - --leader-election
            - --extra-create-metadata
            - --default-fstype=ext4
            {{- if .Values.topology }}
            # Pass a zone only for claims that wait for their first pod (WaitForFirstConsumer).
            - --immediate-topology=false
            - --enable-capacity
            - --capacity-ownerref-level=2
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- end }}
          volumeMounts: [{name: csi, mountPath: /csi}]
        - name: attacher
          image: {{ .Values.sidecars.attacher }}
          args: [--csi-address=/csi/csi.sock, --timeout=60s, --leader-election, --default-fstype=ext4]
          volumeMounts: [{name: csi, mountPath: /csi}]
        - name: resizer
          image: {{ .Values.sidecars.resizer }}
          args: [--csi-address=/csi/csi.sock, --timeout=60s, --leader-election]
          volumeMounts: [{name: csi, mountPath: /csi}]
        {{- if include "stor.snapshots" . }}
        - name: snapshotter
          image: {{ .Values.sidecars.snapshotter }}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            - --leader-election
            - --extra-create-metadata
            {{- if .Values.snapshots.groups }}
            - --feature-gates=CSIVolumeGroupSnapshot=true
            {{- end }}
          volumeMounts: [{name: csi, mountPath: /csi}]
        {{- end }}
        {{- if .Values.changedBlocks.enabled }}
        - name: changed-blocks
          image: {{ .Values.sidecars.snapshotMetadata }}
          args: [--csi-address=/csi/csi.sock, --tls-cert=/etc/tls/tls.crt, --tls-key=/etc/tls/tls.key]
          ports:
            - {name: changed-blocks, containerPort: 50051}
            - {name: health, containerPort: 8080}
          readinessProbe: {httpGet: {path: /health, port: health}}
          volumeMounts:
            - {name: csi, mountPath: /csi}
            - {name: tls, mountPath: /etc/tls, readOnly: true}
        {{- end }}
      volumes:
        - {name: csi, emptyDir: {}}
        {{- if .Values.changedBlocks.enabled }}
        - {name: tls, secret: {secretName: {{ .Values.changedBlocks.secret }}}}
        {{- end }}
        - name: secret
          secret:
            secretName: {{ include "stor.secret" . }}
            items: [{key: token, path: token}]
