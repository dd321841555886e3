# Chart values and their defaults. `controllers` and `tenant` are required. See docs/install/kubernetes.md.

# Host names or IP addresses of the Stor controllers. One is enough to start, but list all for failover.
controllers: []
# Controller ports for the REST API and for satellites.
apiPort: 3370
satellitePort: 3369

# Stor tenant of this Kubernetes cluster (`storctl tenant create`). The tenant name is the prefix of its
# volume and node names.
tenant: ""
# Secret in the release's namespace, with the keys `token` (from `storctl tenant token`) and `join-token`
# (from `storctl tenant join-token`).
secret: stor

# Build the image with deploy/image/build and push it to a registry that the cluster can pull from.
image:
  repository: stor
  tag: ""             # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Driver name, used as the provisioner in StorageClasses. Each installation in a cluster needs its own driver
# name and its own names for the classes below.
driver: csi.stor.dev

# Data directory of the kubelet. Some distributions use another one, such as /var/lib/k0s/kubelet or
# /var/snap/microk8s/common/var/lib/kubelet.
kubeletDir: /var/lib/kubelet

controller:
  replicas: 2         # one is active, the others are on standby
  # Seconds that an online node has to release a volume that is no longer in use. After that, the volume is
  # forcibly detached.
  cutOffSeconds: 60
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}

node:
  # Transports that a node may use to expose volumes; the first one that works is used. If empty: ublk, nbd,
  # fuse, socket.
  transports: ""
  # Maximum number of volumes per node; 0 for no limit.
  maxVolumes: 0
  # Seconds that a terminating pod waits for an unresponsive volume. After that, data that the pod has not
  # synced is lost.
  unmountSeconds: 300
  # Control group (cgroup) in which engines outlive the pod. Set it to "" if the nodes use cgroup v1. On such
  # nodes, stop using the volumes before you restart the pod.
  controlGroup: /sys/fs/cgroup/stor
  resources:
    requests: {cpu: 20m, memory: 64Mi}
  nodeSelector: {}
  # The pod must run on every node that may run a pod with a Stor volume.
  tolerations:
    - operator: Exists

# StorageClasses to create. Supported parameters: class, pool, replicas, tags, spread, together, minInSync,
# sectorSize, encrypted, mkfsOptions and schedule, as in `parameters: {schedule: nightly}`. See
# docs/admin/kubernetes.md.
storageClasses:
  - name: stor
    default: false
    reclaimPolicy: Delete
    parameters: {}
  - name: stor-fast
    parameters: {tags: fast}
  - name: stor-slow
    parameters: {tags: slow}
  # For virtual machine disks: claims with `volumeMode: Block`.
  - name: stor-block
    parameters: {sectorSize: 512}
  - name: stor-xfs
    fsType: xfs
    parameters: {}

# Snapshots require the snapshot controller and its CRDs (kubernetes-csi/external-snapshotter). If the CRDs
# are missing, the chart omits snapshot support unless `always` is set. Run `helm upgrade` after installing
# them.
snapshots:
  enabled: true
  always: false
  class: stor
  groups: false       # VolumeGroupSnapshots; they must also be enabled in the snapshot controller

# A second VolumeSnapshotClass, whose snapshots are backups. It is created if `remote` is set, and requires
# snapshot support. See docs/admin/kubernetes.md.
backups:
  remote: ""          # a remote that is granted to the tenant (`storctl remote create`)
  class: stor-backup
  deletionPolicy: Delete  # Retain keeps a backup when its VolumeSnapshot or namespace is deleted

# Encrypted StorageClasses. This lets the provisioner read any Secret by name, in every namespace. See
# docs/admin/encryption.md.
encryption:
  enabled: false

# Changed-block tracking: lists the blocks that differ between two snapshots, for backup applications.
# Requires the SnapshotMetadataService CRD (kubernetes-csi/external-snapshot-metadata) and a TLS certificate.
# See docs/admin/kubernetes.md.
changedBlocks:
  enabled: false
  # Secret with the keys `tls.crt` and `tls.key`, issued for the name RELEASE-changed-blocks.NAMESPACE.
  secret: stor-changed-blocks
  authority: ""       # certificate of the CA that signed `tls.crt`, in PEM format
  audience: stor      # audience of the tokens that backup applications present

# Report each node's zone, so that a class with `together: zone` creates a volume in the zone of its pod.
# Requires Kubernetes 1.35 and the label topology.kubernetes.io/zone on every node. See
# docs/admin/kubernetes.md.
topology: false

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.13.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  snapshotMetadata: registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.1.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0

# Create the namespace, with the label that allows privileged pods. To create it manually instead, see
# docs/install/kubernetes.md.
namespace:
  create: false
