# Chart values and their defaults. `storctl tenant create NAME --kubernetes` prints `controllers`, `tenant` and
# `secret`. See docs/install/kubernetes.md.

# Host names or IP addresses of the Stor controllers. One is enough to start, but list all for failover.
controllers: []
# Controller ports for the REST API and for satellites.
apiPort: 3370
satellitePort: 3369

# Stor tenant of this Kubernetes cluster (`storctl tenant create`). The tenant name is the prefix of its
# volume and node names.
tenant: ""
# The tenant's API token and join token. To keep them out of the Helm release, create a Secret with the keys
# `token` and `join-token` in the release's namespace, and give its name instead: `secret: NAME`. By default,
# the chart uses the existing Secret `stor`.
secret:
  token: ""
  joinToken: ""

# The chart of a release names the image of that release. Otherwise, build the image with deploy/image/build,
# push it to a registry that the cluster can pull from, and set `repository`.
image:
  repository: ""
  tag: ""             # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
  # Pods run only on Linux nodes with these CPU architectures. An image that you build has only one.
  architectures: [amd64, arm64]
imagePullSecrets: []

# Driver name, used as the provisioner in StorageClasses. Each installation in a cluster needs its own driver
# name and its own names for the classes below.
driver: csi.stor.dev

# Data directory of the kubelet. Some distributions use another one, such as /var/lib/k0s/kubelet or
# /var/snap/microk8s/common/var/lib/kubelet.
kubeletDir: /var/lib/kubelet

controller:
  replicas: 2         # one is active, the others are on standby
  priorityClassName: system-cluster-critical
  # Seconds that an online node has to release a volume that is no longer in use. After that, the volume is
  # forcibly detached.
  cutOffSeconds: 60
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}

# When Kubernetes and Stor both see a node as down, fence its volumes and delete their pods, so that they start
# elsewhere. A pod opts out with the annotation `stor.dev/failover: "false"`. See docs/admin/kubernetes.md.
failover:
  enabled: true

# ReadWriteMany file systems. Each one that is in use gets a pod with an NFS server. Running servers keep their
# image, resources and placement. See docs/admin/read-write-many.md.
nfs:
  enabled: true
  image: ""           # defaults to REPOSITORY-nfs:TAG, from `image`
  networkPolicy: true
  # Addresses or networks that every server admits, in addition to the nodes that use its claim.
  extraClients: []
  resources:
    requests: {cpu: 20m, memory: 64Mi}
  nodeSelector: {}
  tolerations: []

node:
  priorityClassName: system-node-critical
  # Transports that a node may use to expose volumes; the first one that works is used. If empty: ublk, nbd,
  # fuse, socket.
  transports: ""
  # Maximum number of volumes per node; 0 for no limit.
  maxVolumes: 0
  # Number or percentage of node pods that may be down during an upgrade. If empty: 10%, plus the nodes that
  # are not ready when Helm runs.
  maxUnavailable: ""
  # Seconds that a terminating pod waits for an unresponsive volume. After that, data that the pod has not
  # synced is lost. Failover waits as long for a pod that cannot stop, because its node has lost Stor.
  unmountSeconds: 300
  # Time between two trims of a mounted volume, which free the space of deleted files. 0 turns trimming off.
  trimInterval: 7d
  # Maximum size of the file system range that a node trims per second.
  trimRate: 128Mi
  # Control group (cgroup) in which engines outlive the pod. Set it to "" if the nodes use cgroup v1. On such
  # nodes, stop using the volumes before you restart the pod.
  controlGroup: /sys/fs/cgroup/stor
  resources:
    requests: {cpu: 20m, memory: 64Mi}
  nodeSelector: {}
  # The pod must run on every node that may run a pod with a Stor volume.
  tolerations:
    - operator: Exists

# Create a ResourceQuota for the priority classes above. GKE admits pods of the system classes only in a
# namespace that has one.
resourceQuota: true

# Restart a satellite or driver that stops responding. Volumes keep working during the restart.
livenessProbes: true

# StorageClasses to create. Supported parameters: class, pool, replicas, tags, spread, together, minInSync,
# sectorSize, encrypted, checksums, locality, mkfsOptions, schedule and keepDeleted, as in
# `parameters: {schedule: nightly}`. See docs/admin/kubernetes.md.
storageClasses:
  - name: stor
    default: false
    reclaimPolicy: Delete
    parameters: {}
  - name: stor-fast
    optional: true
    parameters: {tags: fast}
  - name: stor-slow
    optional: true
    parameters: {tags: slow}
  # For virtual machine disks: claims with `volumeMode: Block`.
  - name: stor-block
    parameters: {sectorSize: 512}
  - name: stor-xfs
    fsType: xfs
    parameters: {}
# Also create the classes marked `optional`. They need pools tagged `fast` and `slow`. An upgrade keeps those
# that exist.
optionalClasses: true

# If KubeVirt's CDI is installed, fill in the StorageProfile of each class, so that DataVolumes need no access
# mode. Run `helm upgrade` after installing CDI.
storageProfiles: true

# Snapshots require the snapshot controller and its CRDs (kubernetes-csi/external-snapshotter). If the CRDs
# are missing, the chart omits snapshot support unless `always` is set. Run `helm upgrade` after installing
# them.
snapshots:
  enabled: true
  always: false
  class: stor
  # Freeze the file system for the snapshots and backups of the chart's classes.
  freeze: false
  # VolumeGroupSnapshots. They need the CRDs of external-snapshotter 8.6, and must also be enabled in the
  # snapshot controller.
  groups: false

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
  # Runs the jobs for `namespace.label` and `storageProfiles`.
  kubectl: registry.k8s.io/kubectl:v1.34.1

# The node pods are privileged, so the namespace needs the label pod-security.kubernetes.io/enforce=privileged.
namespace:
  label: true         # add the label if Helm creates the namespace (`--create-namespace`)
  create: false       # render the labelled namespace itself, for `helm template`

# Stop the satellites and delete their state from the nodes. Set this before `helm uninstall`. It is refused
# while volumes are attached. See docs/install/kubernetes.md.
resetNodes: false
