# The description of the driver for Kubernetes' storage suites: `e2e.test --storage.testdriver=FILE`.
StorageClass:
  FromExistingClassName: stor
SnapshotClass:
  FromName: true
DriverInfo:
  Name: csi.stor.dev
  # XFS needs 300 MiB.
  SupportedSizeRange: {Min: 512Mi}
  SupportedFsType: {"": {}, ext4: {}, xfs: {}}
  SupportedMountOption: {noatime: {}}
  RequiredAccessModes: [ReadWriteOnce]
  Capabilities:
    persistence: true
    block: true
    fsGroup: true
    exec: true
    multipods: true
    snapshotDataSource: true
    pvcDataSource: true
    controllerExpansion: true
    nodeExpansion: true
    onlineExpansion: true
    offlineExpansion: true
    RWX: true
    readWriteOncePod: true
    capReadOnlyMany: true
