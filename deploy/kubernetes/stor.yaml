# The Stor CSI driver for clusters without Helm, generated from the chart with its default values.
# Replace the images (registry.example.com/stor*), the controller addresses and the tenant (kc1). Then run
# `kubectl apply -f stor.yaml`, and create the Secret as described in docs/install/kubernetes.md.
# Snapshots require the snapshot controller and its CRDs (kubernetes-csi/external-snapshotter). If they are
# not installed, remove the VolumeSnapshotClass and the `snapshotter` container.
apiVersion: v1
kind: Namespace
metadata:
  name: stor
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: stor-controller
  namespace: stor
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
---
# Permissions for the Kubernetes CSI sidecars and for failover.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: stor-controller
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, update, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [update, patch]
  - apiGroups: [""]
    resources: [nodes, pods]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [get, list, watch, create, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [get, list, watch, patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments/status]
    verbs: [patch]
  # Failover deletes the pods of a dead node, and removes their fenced volumes from its `volumesInUse`. It
  # fails the pods that a finalizer keeps, and deletes the VolumeAttachments of a deleted Node.
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
  - apiGroups: [""]
    resources: [nodes/status, pods/status]
    verbs: [patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [delete]
  # NFS servers admit nodes by address, and Cilium keeps some of those here.
  - apiGroups: [cilium.io]
    resources: [ciliumnodes]
    verbs: [get]
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources: [volumesnapshotclasses, volumegroupsnapshotclasses]
    verbs: [get, list, watch]
  # Protects a snapshot from deletion while a claim is being created from it.
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, watch, update]
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources: [volumesnapshotcontents, volumegroupsnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status, volumegroupsnapshotcontents/status]
    verbs: [update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: stor-controller
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: stor-controller
subjects:
  - kind: ServiceAccount
    name: stor-controller
    namespace: stor
---
# Leader election: the controller pods use a lease to choose the active one.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: stor-controller
  namespace: stor
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, patch, delete]
  # The NFS servers of ReadWriteMany claims.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, create, update, delete]
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, patch, delete]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [create, patch, delete]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: stor-controller
  namespace: stor
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: stor-controller
subjects:
  - kind: ServiceAccount
    name: stor-controller
    namespace: stor
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: stor
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
provisioner: csi.stor.dev
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
parameters:
  csi.storage.k8s.io/fstype: ext4
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: stor-fast
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
provisioner: csi.stor.dev
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
parameters:
  csi.storage.k8s.io/fstype: ext4
  tags: "fast"
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: stor-slow
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
provisioner: csi.stor.dev
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
parameters:
  csi.storage.k8s.io/fstype: ext4
  tags: "slow"
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: stor-block
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
provisioner: csi.stor.dev
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
parameters:
  csi.storage.k8s.io/fstype: ext4
  sectorSize: "512"
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: stor-xfs
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
provisioner: csi.stor.dev
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
parameters:
  csi.storage.k8s.io/fstype: xfs
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: stor
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
driver: csi.stor.dev
deletionPolicy: Delete
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: stor-controller
  namespace: stor
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: stor
      app.kubernetes.io/instance: stor
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: stor
        app.kubernetes.io/instance: stor
        app.kubernetes.io/version: "0.6.0"
        app.kubernetes.io/component: controller
    spec:
      serviceAccountName: stor-controller
      # A driver that has lost Stor terminates its sidecars, so that those of another pod take over.
      shareProcessNamespace: true
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - effect: NoExecute
          key: node.kubernetes.io/not-ready
          operator: Exists
          tolerationSeconds: 10
        - effect: NoExecute
          key: node.kubernetes.io/unreachable
          operator: Exists
          tolerationSeconds: 10
      priorityClassName: system-cluster-critical
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: kubernetes.io/arch, operator: In, values: ["amd64","arm64"]}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: stor
                    app.kubernetes.io/instance: stor
                    app.kubernetes.io/component: controller
      containers:
        - name: driver
          image: registry.example.com/stor:0.6.0
          imagePullPolicy: IfNotPresent
          command: [stor-csi, controller]
          env:
            - {name: CSI_ENDPOINT, value: "unix:///csi/csi.sock"}
            - {name: STOR_CSI_DRIVER, value: "csi.stor.dev"}
            - {name: STOR_URL, value: "https://10.0.0.11:3370,https://10.0.0.12:3370,https://10.0.0.13:3370"}
            - {name: STOR_TENANT, value: "kc1"}
            - {name: STOR_TOKEN_FILE, value: /etc/stor/token}
            - {name: STOR_CUT_OFF_SECONDS, value: "60"}
            - {name: STOR_MAX_VOLUMES, value: "0"}
            - {name: STOR_FAILOVER, value: "true"}
            - {name: STOR_UNMOUNT_SECONDS, value: "300"}
            - {name: STOR_NFS_NETWORK_POLICY, value: "true"}
            - name: STOR_NFS_POD
              value: |-
                {"affinity":{"nodeAffinity":{"requiredDuringSchedulingIgnoredDuringExecution":{"nodeSelectorTerms":[{"matchExpressions":[{"key":"kubernetes.io/arch","operator":"In","values":["amd64","arm64"]}]}]}},"podAntiAffinity":{"preferredDuringSchedulingIgnoredDuringExecution":[{"podAffinityTerm":{"labelSelector":{"matchLabels":{"app.kubernetes.io/component":"controller","app.kubernetes.io/instance":"stor","app.kubernetes.io/name":"stor"}},"topologyKey":"kubernetes.io/hostname"},"weight":50}]}},"automountServiceAccountToken":false,"containers":[{"command":["stor-csi","nfs-server","--satellite=/var/lib/stor/satellite/local.sock","--clients-file=/etc/stor/pod/clients","--keyless-clients-file=/etc/stor/pod/keyless-clients","--mount-key-file=/etc/stor/mount-key/key","--key-file=/etc/stor/secret/key"],"env":[{"name":"STOR_TRIM_INTERVAL","value":"7d"},{"name":"STOR_TRIM_RATE","value":"128Mi"}],"image":"registry.example.com/stor-nfs:0.6.0","imagePullPolicy":"IfNotPresent","name":"server","resources":{"requests":{"cpu":"20m","memory":"64Mi"}},"securityContext":{"privileged":true},"terminationMessagePath":"/run/termination-log","terminationMessagePolicy":"FallbackToLogsOnError","volumeMounts":[{"mountPath":"/var/lib/stor/satellite","mountPropagation":"HostToContainer","name":"satellite"},{"mountPath":"/dev","name":"dev"},{"mountPath":"/etc/stor/pod","name":"pod"},{"mountPath":"/etc/stor/secret","name":"secret"},{"mountPath":"/etc/stor/mount-key","name":"mount-key"}]}],"enableServiceLinks":false,"imagePullSecrets":[],"nodeSelector":{"kubernetes.io/os":"linux"},"priorityClassName":"system-cluster-critical","restartPolicy":"Never","tolerations":[],"volumes":[{"hostPath":{"path":"/var/lib/kubelet/plugins/csi.stor.dev/satellite","type":"Directory"},"name":"satellite"},{"hostPath":{"path":"/dev"},"name":"dev"},{"downwardAPI":{"items":[{"fieldRef":{"fieldPath":"metadata.annotations['stor.dev/clients']"},"path":"clients"},{"fieldRef":{"fieldPath":"metadata.annotations['stor.dev/keyless-clients']"},"path":"keyless-clients"}]},"name":"pod"},{"name":"mount-key","secret":{"optional":false}},{"name":"secret","secret":{"optional":true}}]}
          livenessProbe:
            exec: {command: ["stor-csi","probe"]}
            initialDelaySeconds: 20
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 3
            terminationGracePeriodSeconds: 10
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 10m
              memory: 32Mi
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: csi, mountPath: /csi}
            - {name: secret, mountPath: /etc/stor, readOnly: true}
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            - --leader-election
            - --extra-create-metadata
            - --default-fstype=ext4
          volumeMounts: [{name: csi, mountPath: /csi}]
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.13.0
          args: [--csi-address=/csi/csi.sock, --timeout=60s, --leader-election, --default-fstype=ext4]
          volumeMounts: [{name: csi, mountPath: /csi}]
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
          args: [--csi-address=/csi/csi.sock, --timeout=60s, --leader-election]
          volumeMounts: [{name: csi, mountPath: /csi}]
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            - --leader-election
            - --extra-create-metadata
          volumeMounts: [{name: csi, mountPath: /csi}]
      volumes:
        - {name: csi, emptyDir: {}}
        - name: secret
          secret:
            secretName: stor
            items: [{key: token, path: token}]
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.stor.dev
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  seLinuxMount: true
  storageCapacity: false
  volumeLifecycleModes: [Persistent]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: stor-node
  namespace: stor
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: stor
      app.kubernetes.io/instance: stor
      app.kubernetes.io/component: node
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: stor
        app.kubernetes.io/instance: stor
        app.kubernetes.io/version: "0.6.0"
        app.kubernetes.io/component: node
    spec:
      automountServiceAccountToken: false
      # The kernel's block device drivers communicate with processes in the host's network namespace. The
      # host's PID namespace lets engines outlive the pod.
      hostNetwork: true
      hostPID: true
      dnsPolicy: ClusterFirstWithHostNet
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      priorityClassName: system-node-critical
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: kubernetes.io/arch, operator: In, values: ["amd64","arm64"]}
      containers:
        - name: satellite
          image: registry.example.com/stor:0.6.0
          imagePullPolicy: IfNotPresent
          command:
            - stor-satellite
            - run
            - --node=kc1.$(NODE)
            - --state-dir=/var/lib/kubelet/plugins/csi.stor.dev/satellite
            - --device-dir=/dev/stor
            - --join-token-file=/etc/stor/join-token
            - --control-group=/sys/fs/cgroup/stor
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # Replace state from another installation.
            - {name: STOR_REJOIN, value: "true"}
            - {name: STOR_CONTROLLER, value: "https://10.0.0.11:3369,https://10.0.0.12:3369,https://10.0.0.13:3369"}
          livenessProbe:
            exec: {command: ["stor-satellite","probe","--state-dir=/var/lib/kubelet/plugins/csi.stor.dev/satellite"]}
            initialDelaySeconds: 20
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 3
            terminationGracePeriodSeconds: 10
          resources:
            requests:
              cpu: 20m
              memory: 64Mi
          securityContext: {privileged: true}
          volumeMounts:
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: groups, mountPath: /sys/fs/cgroup}
            - {name: sockets, mountPath: /run/stor}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
            - {name: secret, mountPath: /etc/stor, readOnly: true}
        - name: driver
          image: registry.example.com/stor:0.6.0
          imagePullPolicy: IfNotPresent
          command: [stor-csi, node]
          env:
            - {name: CSI_ENDPOINT, value: "unix:///var/lib/kubelet/plugins/csi.stor.dev/csi.sock"}
            - {name: STOR_CSI_DRIVER, value: "csi.stor.dev"}
            - {name: STOR_SATELLITE, value: /var/lib/kubelet/plugins/csi.stor.dev/satellite/local.sock}
            - {name: STOR_MAX_VOLUMES, value: "0"}
            - {name: STOR_UNMOUNT_SECONDS, value: "300"}
            - {name: STOR_TRIM_INTERVAL, value: "7d"}
            - {name: STOR_TRIM_RATE, value: "128Mi"}
          livenessProbe:
            exec: {command: ["stor-csi","probe"]}
            initialDelaySeconds: 20
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 3
            terminationGracePeriodSeconds: 10
          securityContext: {privileged: true}
          volumeMounts:
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/csi.stor.dev/csi.sock]
          # With SELinux enforcing, an unprivileged container cannot open the driver's socket.
          securityContext: {privileged: true}
          volumeMounts:
            - {name: csi, mountPath: /csi}
            - {name: registry, mountPath: /registration}
      volumes:
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
        - {name: csi, hostPath: {path: /var/lib/kubelet/plugins/csi.stor.dev, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry, type: DirectoryOrCreate}}
        - {name: dev, hostPath: {path: /dev}}
        - {name: groups, hostPath: {path: /sys/fs/cgroup}}
        # Holds the sockets of engines, which outlive the pod, if a path in the kubelet directory is too long.
        - {name: sockets, hostPath: {path: /run/stor, type: DirectoryOrCreate}}
        - {name: modules, hostPath: {path: /lib/modules}}
        - name: secret
          secret:
            secretName: stor
            items: [{key: join-token, path: join-token}]
---
# GKE admits pods of the system priority classes only if a quota covers them. The limit is never reached.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: stor-priority
  namespace: stor
  labels:
    app.kubernetes.io/name: stor
    app.kubernetes.io/instance: stor
    app.kubernetes.io/version: "0.6.0"
spec:
  hard: {pods: 100k}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: ["system-cluster-critical","system-node-critical"]}
